function String.dump(...)
  if type((...)) ~= "function" then bad_type(1, "dump", "function", ...) end
  core.host.refused("unable to dump given function")
  core.fail("unable to dump given function")
end

-- ------------------------------------------------------------ arguments that C converts to integers
local integer_argument, integer_arguments = core.integer_argument, core.integer_arguments
local tonumber, unpack, char, find, gsub = tonumber, unpack, string.char, string.find, string.gsub

function String.byte(...)
  local text, first, last = ...
  if not last then return byte(...) end -- no index that is out of range selects a byte
  first, last = integer_argument(first), integer_argument(last)
  spend(2 * select("#", byte(text, first, last)))
  return byte(text, first, last)
end

function String.sub(...)
  local text, first, last = ...
  if (tonumber(first) or 0) >= 2 ^ 63 or last and (tonumber(last) or 0) >= 2 ^ 63 then -- NaN selects the same as 0
    text = sub(integer_arguments(2, 3, ...))
  else
    text = sub(...)
  end
  if #text > 64 then copy(#text) end
  return text
end

local BYTES = {}
for code = 0, 255 do BYTES[code] = true end

function String.char(...)
  local count = select("#", ...)
  if count == 1 and BYTES[...] then return char(...) end
  local codes = { ... }
  for at = 1, count do
    if not BYTES[codes[at]] then codes[at] = integer_argument(codes[at]) end
  end
  return char(unpack(codes, 1, count))
end

local concat_unchecked = Table.concat

function Table.concat(...)
  local _, _, first, last = ...
  if first or last then return (concat_unchecked(integer_arguments(3, 4, ...))) end
  return (concat_unchecked(...))
end

function Table.insert(...)
  local list, at, value = ...
  if real[list] and select("#", ...) > 1 then core.refuse_write() end
  if (value ~= nil or select("#", ...) == 3) and type(list) == "table" then
    at = to_int(at)
    if at and at < #list then spend((#list - at) * (at < 0 and 10 or 1.5)) end
    if at then return insert(list, at, select(3, ...)) end
  end
  return insert(...)
end

-- For each conversion of string.format that takes an integer: the range in which C defines it.
local UNSIGNED, SIGNED, INT = { 0, 2 ^ 64 }, { -2 ^ 63, 2 ^ 63 }, { -2 ^ 31, 2 ^ 31 }
local RANGES = { o = UNSIGNED, u = UNSIGNED, x = UNSIGNED, X = UNSIGNED, d = SIGNED, i = SIGNED, c = INT }

-- Rewrites the format and the values in a list of arguments, so that each number is within its range.
local function convert_as_x86(values)
  local at = 1
  spend(#values[1] / 2)
  values[1] = gsub(values[1], "%%([-+ #0]*)(%d?%d?)(%.?%d?%d?)(.?)", function(flags, width, precision, kind)
    if kind == "%" then return end
    at = at + 1
    local range = #flags <= 5 and RANGES[kind]
    local number = range and tonumber(values[at])
    if not number or number >= range[1] and number < range[2] then return end
    if range ~= UNSIGNED then
      values[at] = range[1]
      return
    end
    spend(300)
    values[at] = core.answer(core.host.format_unsigned(flags, tonumber(width) or 0, precision, kind, number))
    return "%s"
  end)
end

function String.format(...)
  local values, bytes, count, least, most = { ... }, 0, select("#", ...), 0, 0
  for at = 1, count do
    local value = values[at]
    if type(value) == "string" then
      bytes, value = bytes + #value + 16, at > 1 and (#value > 64 and -1 or tonumber(value))
    else
      bytes, value = bytes + 80, tonumber(value)
    end
    if value then
      if not (value >= 0) then least = -1 elseif value > most then most = value end
    end
  end
  build(bytes)
  local text = values[1]
  if (least < 0 or most >= 2 ^ 31) and type(text) == "string" and (least < 0 or most >= 2 ^ 63 or find(text, "c", 1, true)) then
    convert_as_x86(values)
    text = format(unpack(values, 1, count))
  else
    text = format(...)
  end
  if #text > bytes then build(#text - bytes) end -- %q and widths add at most a constant factor
  return text
end

-- ------------------------------------------------------------ arithmetic
-- The host rounds correctly what IEEE 754 leaves to the C library (c_library.py).
local environment = core.environment
local NAN, charge_numeral = environment["(nan)"], environment["(numeral)"]
local EVALUATION_STEPS = 300
local atan2, fmod, ldexp, sqrt = math.atan2, math.fmod, math.ldexp, math.sqrt

local function evaluate(...)
  spend(EVALUATION_STEPS)
  return core.answer(core.host.evaluate(...))
end

-- C leaves open which of two bad arguments is reported. On x86-64 it is the second.
local function two_numbers(name, ...)
  local first, second = ...
  second = tonumber(second) or bad_type(2, name, "number", ...)
  return tonumber(first) or bad_type(1, name, "number", ...), second
end

for _, name in ipairs({ "acos", "asin", "atan", "cos", "cosh", "exp", "log", "log10", "sin", "sinh", "tan", "tanh" }) do
  local in_c = math[name]
  Math[name] = function(...)
    local number = tonumber((...)) or bad_type(1, name, "number", ...)
    if number == 0 then return in_c(number) end -- C defines these results, and the host would lose the sign of -0
    return evaluate(name, number)
  end
end

function Math.atan2(...)
  local y, x = two_numbers("atan2", ...)
  if y == 0 or x == 0 then return atan2(y, x) end
  return evaluate("atan2", y, x)
end

local function power(base, exponent)
  if exponent == 2 then return base * base end
  if base == 0 or exponent == 0 then return base ^ exponent end
  if exponent == 0.5 and base > 0 then return sqrt(base) end
  if exponent % 1 == 0 and exponent > -2048 and exponent < 2048 then
    if base == 2 then return ldexp(1, exponent) end
    if exponent > 0 and exponent <= 33 and base % 1 == 0 then
      local product = base
      for _ = 2, exponent do product = product * base end
      if product > -2 ^ 53 and product < 2 ^ 53 then return product end
    end
  end
  return evaluate("pow", base, exponent)
end

local function remainder(left, right)
  local result = left - floor(left / right) * right
  return result == result and result or NAN
end

-- Returns the guard of an instruction. That returns nothing for operands that need a metamethod or an error.
local function operator(compute)
  return function(left, right)
    if type(left) == "number" and type(right) == "number" then return compute(left, right) end
    charge_numeral(left)
    charge_numeral(right)
    left, right = tonumber(left), tonumber(right)
    if left and right then return compute(left, right) end
  end
end

environment["(power)"], environment["(remainder)"] = operator(power), operator(remainder)

function Math.pow(...) return power(two_numbers("pow", ...)) end

function Math.sqrt(...)
  local result = sqrt(...)
  return result == result and result or NAN
end

function Math.fmod(...)
  local result = fmod(two_numbers("fmod", ...))
  return result == result and result or NAN
end

Math.mod = Math.fmod

function Math.ldexp(...) return ldexp(integer_arguments(2, 2, two_numbers("ldexp", ...))) end
