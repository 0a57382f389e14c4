-- cmsgpack.pack and cmsgpack.unpack of one value are charged by the size of the encoded text and the number of values
-- in it, including keys. native/msgpack.h computes the same price.

local CALL_STEPS, BYTE_STEPS, VALUE_STEPS = 400, 0.5, 80
local FLOAT_VALUES = 4 -- a float is this much more work than another value

local values = 0
local add_value, read_value, read_float = add, value_at, float_of

function add(pieces, size, value, depth)
  values = values + 1
  return add_value(pieces, size, value, depth)
end

function value_at(data, at)
  values = values + 1
  return read_value(data, at)
end

function float_of(text) -- packing calls it too, to test whether four bytes are enough
  values = values + FLOAT_VALUES
  return read_float(text)
end

local function priced(output, text) return CALL_STEPS + #text * BYTE_STEPS + values * VALUE_STEPS, output, #text end

local pack = Pack.pack

Pack.pack = core.priced_by_size("msgpack_pack", pack, function(value)
  values = 0
  local text = pack(value)
  return priced(text, text)
end)

Pack.unpack = core.priced_by_size("msgpack_unpack", Pack.unpack, function(text)
  if type(text) ~= "string" then return end
  values = 0
  local value, after = value_at(text, 1)
  if after > #text then return priced(value, text) end
end)
