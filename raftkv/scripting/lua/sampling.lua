-- Charges for work that hides within one instruction: calls of C functions, and long lists of values.
--
-- A guard at each such instruction would slow every script down. Instead, a long-running script is periodically
-- single-stepped for a short window, and the work observed in that window is extrapolated to the whole period.
-- Windows are scheduled by step count, so they are the same on every replica.

local core = ...
local spend, type, find = core.spend, type, string.find
local sethook, getinfo, getlocal = debug.sethook, debug.getinfo, debug.getlocal

local REGISTERS_MAX = 256 -- a frame with more slots holds the values of `...` or of a call
local SCRIPT = 3 -- stack level of the interrupted function, as seen from a function that the hook calls

-- Steps for a call of a C function that converts its arguments to numbers, and the first such argument.
local STEPS, FIRST_NUMBER = {}, {}
local function declare(steps, first, ...)
  for _, callee in ipairs({ ... }) do STEPS[callee], FIRST_NUMBER[callee] = steps, first end
end
for _, value in next, math do
  if type(value) == "function" then declare(4, 1, value) end
end
declare(1, 1, tonumber, string.char)
declare(0, 1, select)
declare(0, 2, string.sub, string.byte, unpack, error)

-- Counts the interrupted frame's slots, rounded down to a power of two. Their contents may be left from earlier scripts.
local function slots(least)
  while getlocal(SCRIPT, least * 2) do least = least * 2 end
  return least
end

-- Returns the cost of converting a string to a number, based on how far strtod reads.
local function conversion_steps(text)
  local _, length = find(text, "^%s*[+-]?0[xX][%x.pP%s]*")
  if not length then _, length = find(text, "^[%s%d.eE+-]*") end
  return length > 0 and 12 + length / 3 or 0
end

local function call_steps()
  local callee = getinfo(SCRIPT, "f").func
  local steps = STEPS[callee]
  if not steps then return 0 end
  for at = FIRST_NUMBER[callee], REGISTERS_MAX do
    local name, value = getlocal(SCRIPT, at)
    if not name then break end
    if at > 4 then steps = steps + 1 end
    if type(value) == "string" then steps = steps + conversion_steps(value) end
  end
  return steps
end

local left, weight -- instructions until the window ends; how many instructions each of them stands for

local function watch(event)
  if event == "call" then
    spend(call_steps() * weight)
    return
  end
  if getlocal(SCRIPT - 1, REGISTERS_MAX) then spend(slots(REGISTERS_MAX) / 2 * weight) end
  left = left - 1
  if left <= 0 then core.resume_counting() end
end

-- Called by the step hook every `period` instructions. Window lengths vary so that they do not synchronize with a loop.
function core.open_window(period, spent)
  left = 32 + (spent - spent % 1) % 31
  weight = period / left
  spend(left * 20)
  sethook(watch, "c", 1)
end
