-- The cmsgpack library, compatible with Redis.

local core = ...
local fail, bad_type, to_int, real = core.fail, core.bad_type, core.to_int, core.real
local integer_bytes, integer_of, float_bytes, float_of = core.integer_bytes, core.integer_of, core.float_bytes, core.float_of
local type, select, unpack, rawget = type, select, unpack, rawget
local byte, char, sub = string.byte, string.char, string.sub

local DEPTH_MAX = 16 -- deeper tables are packed as nil

-- ------------------------------------------------------------ pack
-- Encodes a type code and an unsigned number in the shortest of 1, 2, 4 and 8 bytes. `code` is for the 1-byte form.
local function sized(code, size)
  if size < 256 then return char(code, size) end
  if size < 65536 then return char(code + 1, (size - size % 256) / 256, size % 256) end
  if size < 2 ^ 32 then return char(code + 2) .. integer_bytes(size, 4) end
  return char(code + 3) .. integer_bytes(size, 8)
end

local function table_head(short, long, count)
  if count < 16 then return char(short + count) end
  return count < 65536 and char(long) .. integer_bytes(count, 2) or char(long + 1) .. integer_bytes(count, 4)
end

local function number_bytes(value)
  if value % 1 ~= 0 or value >= 2 ^ 63 or value < -2 ^ 63 then
    local short = float_bytes(value, 4)
    return float_of(short) == value and "\202" .. short or "\203" .. float_bytes(value, 8)
  end
  if value >= 128 then return sized(0xCC, value) end
  if value >= -32 then return char(value % 256) end
  local form = value >= -128 and 0 or value >= -32768 and 1 or value >= -2 ^ 31 and 2 or 3
  return char(0xD0 + form) .. integer_bytes(value, 2 ^ form)
end

local add

local function add_table(pieces, size, table, depth)
  local keys, count, most = {}, 0, 0
  for key in core.iterator(table), table do
    count = count + 1
    keys[count] = key
    if most and type(key) == "number" and key > 0 and key % 1 == 0 then
      if key > most then most = key end
    else
      most = nil
    end
  end
  size = size + 1
  if most == count then
    pieces[size] = table_head(0x90, 0xDC, count)
    for at = 1, count do size = add(pieces, size, rawget(table, at), depth + 1) end
    return size
  end
  pieces[size] = table_head(0x80, 0xDE, count)
  for at = 1, count do
    size = add(pieces, add(pieces, size, keys[at], depth + 1), rawget(table, keys[at]), depth + 1)
  end
  return size
end

-- Returns the new number of pieces.
function add(pieces, size, value, depth)
  local kind = type(value)
  if kind == "string" then
    pieces[size + 1], pieces[size + 2] = #value < 32 and char(0xA0 + #value) or sized(0xD9, #value), value
    return size + 2
  end
  if kind == "table" and depth < DEPTH_MAX then return (add_table(pieces, size, real[value] or value, depth)) end
  pieces[size + 1] = kind == "number" and number_bytes(value) or value == true and "\195" or value == false and "\194" or "\192"
  return size + 1
end

-- ------------------------------------------------------------ unpack
local MISSING = "Missing bytes in input."
local SIZES = {
  [0xCA] = 4, [0xCB] = 8, [0xCC] = 1, [0xCD] = 2, [0xCE] = 4, [0xCF] = 8, [0xD0] = 1, [0xD1] = 2, [0xD2] = 4, [0xD3] = 8,
  [0xD9] = 1, [0xDA] = 2, [0xDB] = 4, [0xDC] = 2, [0xDD] = 4, [0xDE] = 2, [0xDF] = 4,
}
local value_at

local function take(data, at, size)
  if at + size - 1 > #data then fail(MISSING) end
  if size > 64 then core.copy(size) end
  return sub(data, at, at + size - 1), at + size
end

local function array_at(data, at, count)
  local array = {}
  for index = 1, count do array[index], at = value_at(data, at) end
  return array, at
end

local function map_at(data, at, count)
  local map, key, value = {}, nil, nil
  for _ = 1, count do
    key, at = value_at(data, at)
    value, at = value_at(data, at)
    if key == nil or key ~= key then error(key and "table index is NaN" or "table index is nil", 0) end
    core.note_key(map, key)
    map[key] = value
  end
  return map, at
end

-- Decodes a value. Returns it and the position after it.
function value_at(data, at)
  local code, text = byte(data, at), nil
  if not code then fail(MISSING) end
  at = at + 1
  if code < 0x80 then return code, at end
  if code >= 0xE0 then return code - 256, at end
  if code < 0x90 then return map_at(data, at, code - 0x80) end
  if code < 0xA0 then return array_at(data, at, code - 0x90) end
  if code < 0xC0 then return take(data, at, code - 0xA0) end
  if code == 0xC0 then return nil, at end
  if code == 0xC2 or code == 0xC3 then return code == 0xC3, at end
  text, at = take(data, at, SIZES[code] or fail("Bad data format in input."))
  if code <= 0xCB then return float_of(text), at end
  if code <= 0xD3 then return integer_of(text, code >= 0xCF), at end
  return (code <= 0xDB and take or code <= 0xDD and array_at or map_at)(data, at, integer_of(text))
end

-- Returns all values if limit and offset are 0. Otherwise returns the next offset and at most `limit` values.
local function values_of(limit, offset, name, ...)
  local data = core.to_string((...)) or bad_type(1, name, "string", ...)
  if limit < 0 or offset < 0 then
    fail("Invalid request to unpack with offset of " .. offset .. " and limit of " .. #data .. ".")
  end
  if offset > #data then fail("Start offset " .. offset .. " greater than input length " .. #data .. ".") end
  local all, values, count, at = limit == 0 and offset == 0, {}, 0, offset + 1
  while at <= #data and (all or count < limit) do
    count = count + 1
    values[count], at = value_at(data, at)
  end
  if all then return unpack(values, 1, count) end
  return at > #data and -1 or at - 1, unpack(values, 1, count)
end

local function results(...) return ... end -- keeps the caller's frame, which a tail call would drop

local Pack = {
  _NAME = "cmsgpack", _VERSION = "lua-cmsgpack 0.4.0", _DESCRIPTION = "MessagePack C implementation for Lua",
}

function Pack.pack(...)
  local count, values, pieces, size = select("#", ...), { ... }, {}, 0
  if count == 0 then core.bad_argument(0, "pack", "MessagePack pack needs input.") end
  for at = 1, count do size = add(pieces, size, values[at], 0) end
  return (core.G.table.concat(pieces))
end

function Pack.unpack(...) return results(values_of(0, 0, "unpack", ...)) end

function Pack.unpack_one(...)
  local _, offset = ...
  offset = offset == nil and 0 or to_int(offset) or bad_type(2, "unpack_one", "number", ...)
  return results(values_of(1, offset, "unpack_one", ...))
end

function Pack.unpack_limit(...)
  local _, limit, offset = ...
  limit = to_int(limit) or bad_type(2, "unpack_limit", "number", ...)
  offset = offset == nil and 0 or to_int(offset) or bad_type(3, "unpack_limit", "number", ...)
  return results(values_of(limit, offset, "unpack_limit", ...))
end

core.G.cmsgpack = core.protect(Pack)
