-- The bit library, compatible with LuaBitOp, and the number/byte conversions that struct and cmsgpack share.

local core = ...
local bad_type, spend = core.bad_type, core.spend
local select, tonumber, unpack = select, tonumber, unpack
local byte, char, format, sub = string.byte, string.char, string.format, string.sub
local floor, frexp, ldexp, huge = math.floor, math.frexp, math.ldexp, math.huge

local WORD, SIGN = 2 ^ 32, 2 ^ 31
local AND = core.host.and_table -- item 256 * a + b + 1 is a & b

-- The low 32 bits of a number, unsigned. Adding 2^52 + 2^51 rounds as LuaBitOp does.
local function word(value)
  value = value and tonumber(value)
  if not value then return nil end
  value = value + 6755399441055744
  if value >= 2 ^ 52 and value < 2 ^ 53 then return value % WORD end
  if value - value ~= 0 then return 0 end
  return frexp(value < 0 and -value or value) * 2 ^ 53 % WORD
end

local function band(left, right)
  local a, b, c, d = left % 256, right % 256, left % 65536, right % 65536
  local low = AND[a * 256 + b + 1] + AND[c - a + (d - b) / 256 + 1] * 256
  left, right = (left - c) / 65536, (right - d) / 65536
  a, b = left % 256, right % 256
  return low + (AND[a * 256 + b + 1] + AND[left - a + (right - b) / 256 + 1] * 256) * 65536
end

local function shifted_right(value, by)
  value = value / 2 ^ by
  return value - value % 1
end

local Bit = {}

-- OR and XOR are computed as left + right - both * (left AND right).
for name, both in pairs({ band = false, bor = 1, bxor = 2 }) do
  Bit[name] = function(...)
    local count, result, other = select("#", ...), ...
    result = word(result) or bad_type(1, name, "number", ...)
    if count > 2 then spend(count * count / 8) end
    for at = count, 2, -1 do
      local value = word(at == 2 and other or (select(at, ...))) or bad_type(at, name, "number", ...)
      result = both and result + value - both * band(result, value) or band(result, value)
    end
    return result >= SIGN and result - WORD or result
  end
end

local SHIFTS = {} -- the shift counts that need no conversion
for by = 0, 31 do SHIFTS[by] = by end

for name, shift in pairs({
  lshift = function(value, by) return value * 2 ^ by end,
  rshift = shifted_right,
  arshift = function(value, by) return shifted_right(value >= SIGN and value - WORD or value, by) end,
  rol = function(value, by) return value * 2 ^ by % WORD + shifted_right(value, 32 - by) end,
  ror = function(value, by) return shifted_right(value, by) + value * 2 ^ (32 - by) % WORD end,
}) do
  Bit[name] = function(...)
    local value, by = ...
    value = word(value) or bad_type(1, name, "number", ...)
    value = shift(value, SHIFTS[by] or (word(by) or bad_type(2, name, "number", ...)) % 32) % WORD
    return value >= SIGN and value - WORD or value
  end
end

for name, change in pairs({
  tobit = function(value) return value end,
  bnot = function(value) return WORD - 1 - value end,
  bswap = function(value)
    return value % 256 * 2 ^ 24 + floor(value / 256) % 256 * 65536 + floor(value / 65536) % 256 * 256 + floor(value / 2 ^ 24)
  end,
}) do
  Bit[name] = function(...)
    local value = change(word((...)) or bad_type(1, name, "number", ...))
    return value >= SIGN and value - WORD or value
  end
end

function Bit.tohex(...)
  local value, digits = ...
  value = word(value) or bad_type(1, "tohex", "number", ...)
  digits = select("#", ...) < 2 and 8 or word(digits) or bad_type(2, "tohex", "number", ...)
  local text = format(digits >= SIGN and "%08X" or "%08x", value)
  if digits >= SIGN then digits = WORD - digits end
  return digits >= 8 and text or sub(text, 9 - digits)
end

core.G.bit, core.band = core.protect(Bit), band

-- ------------------------------------------------------------ numbers and bytes, most significant first
-- Encodes an integer as 64-bit two's complement, truncated or padded with zeros to `size` bytes.
local function integer_bytes(value, size)
  local a, b, c, d = value % 256, value % 2 ^ 16, value % 2 ^ 24, value % 2 ^ 32
  if size == 1 then return char(a) end
  if size == 2 then return char((b - a) / 256, a) end
  if size == 4 then return char((d - c) / 2 ^ 24, (c - b) / 2 ^ 16, (b - a) / 256, a) end
  local bytes = { 0, 0, 0, 0, 0, 0, 0, 0 }
  for at = size, 1, -1 do
    local low = at > size - 8 and value % 256 or 0
    bytes[at], value = low, (value - low) / 256
  end
  return char(unpack(bytes, 1, size))
end

-- Decodes a big-endian integer. Only the last eight bytes are significant.
local function integer_of(text, signed)
  local high, low, size = 0, 0, #text
  if size == 4 then
    local a, b, c, d = byte(text, 1, 4)
    low = ((a * 256 + b) * 256 + c) * 256 + d
  else
    for at = size > 8 and size - 7 or 1, size do
      if at > size - 4 then low = low * 256 + byte(text, at) else high = high * 256 + byte(text, at) end
    end
  end
  if signed and size > 0 and byte(text, size > 8 and size - 7 or 1) >= 128 then
    if size <= 4 then return low - 256 ^ size end
    high = high - 256 ^ ((size < 8 and size or 8) - 4)
  end
  return high * WORD + low
end

local function rounded(value) return value < 2 ^ 52 and value + 2 ^ 52 - 2 ^ 52 or value end -- halves to even

-- Encodes a number as an IEEE 754 float of 4 or 8 bytes.
local function float_bytes(value, size)
  local digits, bias = size == 4 and 23 or 52, size == 4 and 127 or 1023
  local sign = (value < 0 or 1 / value < 0) and 1 or 0
  local exponent, fraction
  if value ~= value then
    sign, exponent, fraction = 1, 2 * bias + 1, 2 ^ (digits - 1)
  else
    value = sign == 1 and -value or value
    local mantissa, power = frexp(value)
    exponent = power - 1 + bias
    if value == 0 then
      exponent, fraction = 0, 0
    elseif value == huge then
      exponent, fraction = 2 * bias + 1, 0
    elseif exponent <= 0 then
      exponent, fraction = 0, rounded(ldexp(value, bias - 1 + digits))
    else
      fraction = rounded((mantissa * 2 - 1) * 2 ^ digits)
    end
    if fraction == 2 ^ digits then exponent, fraction = exponent + 1, 0 end
    if exponent > 2 * bias then exponent, fraction = 2 * bias + 1, 0 end
  end
  local unit = 2 ^ (digits - digits % 8)
  local head = (sign * (2 * bias + 2) + exponent) * 2 ^ (digits % 8) + floor(fraction / unit)
  return integer_bytes(head, 2) .. integer_bytes(fraction % unit, size - 2)
end

local function float_of(text)
  local size = #text
  local digits, bias = size == 4 and 23 or 52, size == 4 and 127 or 1023
  local head = byte(text, 1) * 256 + byte(text, 2)
  local sign, exponent = head >= 32768 and -1 or 1, floor(head % 32768 / 2 ^ (digits % 8))
  local fraction = head % 2 ^ (digits % 8) * 256 ^ (size - 2) + integer_of(sub(text, 3))
  if exponent == 2 * bias + 1 then return fraction == 0 and sign * huge or tonumber(sign < 0 and "-nan" or "nan") end
  if exponent == 0 then return sign * ldexp(fraction, 1 - bias - digits) end
  return sign * ldexp(1 + fraction / 2 ^ digits, exponent - bias)
end

core.integer_bytes, core.integer_of, core.float_bytes, core.float_of = integer_bytes, integer_of, float_bytes, float_of
