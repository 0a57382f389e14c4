-- struct, as Redis has it.

local core = ...
local fail, bad_argument, bad_type, to_string, band = core.fail, core.bad_argument, core.bad_type, core.to_string, core.band
local integer_bytes, integer_of, float_bytes, float_of = core.integer_bytes, core.integer_of, core.float_bytes, core.float_of
local type, tonumber, unpack = type, tonumber, unpack
local find, match, rep, reverse, sub = string.find, string.match, string.rep, string.reverse, string.sub

local SIZES = { b = 1, B = 1, h = 2, H = 2, i = 4, I = 4, l = 8, L = 8, T = 8, f = 4, d = 8, x = 1, c = 1, s = 0 }
local SIGNED = { b = true, h = true, i = true, l = true }
local COUNTED = { i = true, I = true, c = true, ["!"] = true }

-- Calls `visit(option, size, padding, little_endian, position)` for each field. It returns the size that it used, if
-- that is another. Returns the position after the last field. No option may begin beyond `limit`.
local function each_field(name, format, position, limit, visit)
  local at, little, alignment = 1, true, 1
  while true do
    local option, count = sub(format, at, at), nil
    if option == "" or option == "\0" then return position end
    at = at + 1
    if COUNTED[option] then
      local digits = match(format, "^%d*", at)
      core.spend(#digits)
      at, count = at + #digits, tonumber(digits)
      if count and count >= 2 ^ 31 then fail("integral size overflow") end
    end
    if SIZES[option] then
      local size, padding = count or SIZES[option], 0
      if size > 32 and option ~= "c" then fail("integral size " .. size .. " is larger than limit of 32") end
      if alignment > 1 and size > 1 and option ~= "c" then
        local unit = size < alignment and size or alignment
        padding = band(unit - band(position % 256, unit - 1), unit - 1)
      end
      position = position + padding + (visit(option, size, padding, little, position + padding) or size)
    elseif position > limit then
      bad_argument(2, name, "data string too short")
    elseif option == "<" or option == ">" then
      little = option == "<"
    elseif option == "!" then
      alignment = count or 8
      if math.frexp(alignment) ~= 0.5 then fail("alignment " .. alignment .. " is not a power of 2") end
    elseif option ~= " " and not (name == "size" and find(option, "%w")) then
      bad_argument(1, name, "invalid format option '" .. option .. "'")
    end
  end
end

-- As C converts a double to 64 bits.
local function truncated(value)
  if value >= 2 ^ 64 then return 0 end
  return value >= 2 ^ 63 and value or core.to_long(value)
end

local Struct = {}

function Struct.pack(...)
  local format = to_string((...)) or bad_type(1, "pack", "string", ...)
  local values, pieces, argument = { ... }, {}, 1
  each_field("pack", format, 0, math.huge, function(option, size, padding, little)
    if padding > 0 then pieces[#pieces + 1] = rep("\0", padding) end
    local piece = "\0"
    if option ~= "x" then
      argument = argument + 1
      local is_text = option == "s" or option == "c"
      local value = values[argument]
      piece = value and (is_text and to_string or tonumber)(value)
      if not piece then bad_argument(argument, "pack", (is_text and "string" or "number") .. " expected, got " .. type(value)) end
      if not is_text then
        piece = (option == "f" or option == "d") and float_bytes(piece, size) or integer_bytes(truncated(piece), size)
        if little then piece = reverse(piece) end
      else
        if #piece < size then bad_argument(argument + 1, "pack", "string too short") end
        core.copy(size > 0 and size or #piece)
        piece = option == "s" and piece .. "\0" or size > 0 and sub(piece, 1, size) or piece
      end
    end
    pieces[#pieces + 1] = piece
    return #piece
  end)
  return #pieces == 1 and pieces[1] or core.G.table.concat(pieces)
end

function Struct.unpack(...)
  local format, data, first = ...
  format = to_string(format) or bad_type(1, "unpack", "string", ...)
  data = to_string(data) or bad_type(2, "unpack", "string", ...)
  first = first == nil and 1 or core.to_long(first) or bad_type(3, "unpack", "number", ...)
  if first == 0 then bad_argument(3, "unpack", "offset must be 1 or greater") end
  local found, count = {}, 0
  local after = each_field("unpack", format, first < 0 and 2 ^ 53 or first - 1, #data, function(option, size, _, little, position)
    if option == "c" and size == 0 and position <= #data then
      size = count > 0 and core.to_long(found[count]) or fail("format 'c0' needs a previous size")
      count = count - 1
    end
    if size < 0 or position + size > #data then bad_argument(2, "unpack", "data string too short") end
    if option == "x" then return end
    if option == "s" then
      size = (find(data, "\0", position + 1, true) or #data + 1) - position - 1
    end
    if size > 64 then core.copy(size) end
    if option == "s" and position + size == #data then fail("unfinished string in data") end
    local value = sub(data, position + 1, position + size)
    if option ~= "s" and option ~= "c" then
      if little then value = reverse(value) end
      value = (option == "f" or option == "d") and float_of(value) or integer_of(value, SIGNED[option])
    end
    count = count + 1
    found[count] = value
    return option == "s" and size + 1 or size
  end)
  found[count + 1] = after + 1
  return unpack(found, 1, count + 1)
end

function Struct.size(...)
  local format = to_string((...)) or bad_type(1, "size", "string", ...)
  return (each_field("size", format, 0, math.huge, function(option, size)
    if option == "s" then bad_argument(1, "size", "option 's' has no fixed size") end
    if option == "c" and size == 0 then bad_argument(1, "size", "option 'c0' has no fixed size") end
  end))
end

core.G.struct = core.protect(Struct)
