-- The struct library, compatible with Redis.

local core = ...
local fail, bad_argument, bad_type, to_string, band = core.fail, core.bad_argument, core.bad_type, core.to_string, core.band
local integer_bytes, integer_of, float_bytes, float_of = core.integer_bytes, core.integer_of, core.float_bytes, core.float_of
local type, tonumber, unpack, to_long = type, tonumber, unpack, core.to_long
local find, match, rep, reverse, sub = string.find, string.match, string.rep, string.reverse, string.sub

local SIZES = { b = 1, B = 1, h = 2, H = 2, i = 4, I = 4, l = 8, L = 8, T = 8, f = 4, d = 8, x = 1, c = 1, s = 0 }
local SIGNED = { b = true, h = true, i = true, l = true }
local COUNTED = { i = true, I = true, c = true, ["!"] = true }
local FORMATS_MAX = 64

-- ------------------------------------------------------------ formats
-- Parses a format into one field per option. A field that stores nothing has size 0. An invalid field has an `error`,
-- which is raised when the field is reached.
local function parse(format)
  local fields, at, little, alignment = {}, 1, true, 1
  while true do
    local option, count = sub(format, at, at), nil
    if option == "" or option == "\0" then return fields end
    at = at + 1
    if COUNTED[option] then
      local digits = match(format, "^%d*", at)
      core.spend(#digits)
      at, count = at + #digits, tonumber(digits)
    end
    local size = SIZES[option] and (count or SIZES[option])
    local field = { option = option, size = size or 0, little = little, stores = size and option ~= "x" }
    fields[#fields + 1] = field
    if count and count >= 2 ^ 31 then
      field.error = "integral size overflow"
    elseif size and size > 32 and option ~= "c" then
      field.error = "integral size " .. size .. " is larger than limit of 32"
    elseif size then
      field.unit = alignment > 1 and size > 1 and option ~= "c" and math.min(size, alignment)
    elseif option == "<" or option == ">" then
      little = option == "<"
    elseif option == "!" then
      alignment = count or 8
      field.error = math.frexp(alignment) ~= 0.5 and "alignment " .. alignment .. " is not a power of 2"
    else
      field.unknown = option ~= " "
    end
  end
end

local formats, cached -- cache of parsed formats, reset for each run

local function forget_formats() formats = nil end

local function fields_of(format)
  if formats and formats[format] then return formats[format] end
  if not formats then core.undo_later(forget_formats) end
  if not formats or cached == FORMATS_MAX then formats, cached = {}, 0 end
  formats[format], cached = parse(format), cached + 1
  return formats[format]
end

local function padding_of(field, position) return band(field.unit - band(position % 256, field.unit - 1), field.unit - 1) end

local function refuse(field, name)
  if field.error then fail(field.error) end
  bad_argument(1, name, "invalid format option '" .. field.option .. "'")
end

-- ------------------------------------------------------------ the module
local function packed(field, value, argument)
  local option, size = field.option, field.size
  if option == "s" or option == "c" then
    local text = to_string(value) or bad_argument(argument, "pack", "string expected, got " .. type(value))
    if #text < size then bad_argument(argument + 1, "pack", "string too short") end
    core.copy(size > 0 and size or #text)
    return option == "s" and text .. "\0" or size > 0 and sub(text, 1, size) or text
  end
  local number = value and tonumber(value) or bad_argument(argument, "pack", "number expected, got " .. type(value))
  local bytes
  if option == "f" or option == "d" then
    bytes = float_bytes(number, size)
  else -- as C converts a double to 64 bits
    bytes = integer_bytes(number >= 2 ^ 64 and 0 or number % 1 == 0 and number >= 0 and number or to_long(number), size)
  end
  return field.little and reverse(bytes) or bytes
end

local Struct = {}

function Struct.pack(...)
  local fields = fields_of(to_string((...)) or bad_type(1, "pack", "string", ...))
  local values, argument, pieces, count, position = { ... }, 1, { "" }, 0, 0
  for at = 1, #fields do
    local field, piece = fields[at], nil
    if field.error or field.unknown then refuse(field, "pack") end
    if field.stores then
      argument = argument + 1
      piece = packed(field, values[argument], argument)
      if field.unit then piece = rep("\0", padding_of(field, position)) .. piece end
    elseif field.option == "x" then
      piece = "\0"
    end
    if piece then
      count, position = count + 1, position + #piece
      pieces[count] = piece
    end
  end
  return count == 1 and pieces[1] or core.G.table.concat(pieces)
end

local function too_short() bad_argument(2, "unpack", "data string too short") end

function Struct.unpack(...)
  local format, data, first = ...
  local fields = fields_of(to_string(format) or bad_type(1, "unpack", "string", ...))
  data = to_string(data) or bad_type(2, "unpack", "string", ...)
  first = first == nil and 1 or to_long(first) or bad_type(3, "unpack", "number", ...)
  if first == 0 then bad_argument(3, "unpack", "offset must be 1 or greater") end
  local found, count, position = { false, false }, 0, first < 0 and 2 ^ 53 or first - 1
  for at = 1, #fields do
    local field = fields[at]
    local option, size = field.option, field.size
    if field.unit then position = position + padding_of(field, position) end
    if field.error and option ~= "!" then refuse(field, "unpack") end
    if position + size > #data then too_short() end
    if field.error or field.unknown then refuse(field, "unpack") end
    if field.stores then
      if option == "c" and size == 0 then
        size, count = count > 0 and to_long(found[count]) or fail("format 'c0' needs a previous size"), count - 1
        if size < 0 or position + size > #data then too_short() end
      elseif option == "s" then
        size = (find(data, "\0", position + 1, true) or #data + 1) - position - 1
      end
      if size > 64 then core.copy(size) end
      local value = sub(data, position + 1, position + size)
      if option == "s" then
        if position + size == #data then fail("unfinished string in data") end
        size = size + 1
      elseif option ~= "c" then
        if field.little then value = reverse(value) end
        value = (option == "f" or option == "d") and float_of(value) or integer_of(value, SIGNED[option])
      end
      count = count + 1
      found[count] = value
    end
    position = position + size
  end
  found[count + 1] = position + 1
  return unpack(found, 1, count + 1)
end

function Struct.size(...)
  local position = 0
  for _, field in ipairs(fields_of(to_string((...)) or bad_type(1, "size", "string", ...))) do
    if field.error or (field.unknown and not find(field.option, "%w")) then refuse(field, "size") end
    if field.option == "s" then bad_argument(1, "size", "option 's' has no fixed size") end
    if field.option == "c" and field.size == 0 then bad_argument(1, "size", "option 'c0' has no fixed size") end
    position = position + (field.unit and padding_of(field, position) or 0) + field.size
  end
  return position
end

core.G.struct = core.protect(Struct)
