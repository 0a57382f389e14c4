-- The math library, `^` and `%`, with the same results on every machine.
-- The host rounds correctly what IEEE 754 leaves to the C library (c_library.py).

local core = ...
local Math, environment, spend, bad_type = core.real[core.G.math], core.environment, core.spend, core.bad_type
local type, tonumber, floor, integer_arguments = type, tonumber, math.floor, core.integer_arguments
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

-- A single call can convert thousands of numerals, for which neither sampling nor the watchdog would come in time.
for _, name in ipairs({ "max", "min" }) do
  local in_c = math[name]
  Math[name] = function(...)
    local _, _, third = ...
    if third and environment["(compare)"] then -- the script holds a long string
      for _, value in ipairs({ ... }) do charge_numeral(value) end
    end
    return in_c(...)
  end
end
