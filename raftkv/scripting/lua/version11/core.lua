-- From cluster version 11 on, the files of this folder follow those of version6/. They charge the memory budget of the
-- request (commands/request_memory.py), keep the heap's size independent of addresses, and tell the host of refusals.
--
-- Only a private state asks the budget, and only beyond the point at which the shared state gives up. The recorded
-- commands have all been replayed by then, so the budget is the same whenever the script was restarted.

local collect_garbage = collect

-- The heap can double before the next collection, and so can a table that is resized.
function collect(more, garbage)
  collect_garbage(more, garbage)
  if not host.hold_heap(2 * (live + more) + (garbage > 0 and more or 0)) then halt("memory") end
end

-- Call before the host copies `bytes`. That can far exceed the heap, in which equal strings are stored once.
function core.export(bytes)
  if bytes > SHARED_KIB * 1024 then
    if not private then halt("restart") end
    if not host.fits(bytes) then halt("memory") end
  end
end

-- ------------------------------------------------------------ arithmetic
-- These serve the instructions that arithmetic.py inserts. math.lua has the rest.
local CONVERSION_STEPS, BYTES_PER_STEP = 12, 3 -- as in sampling.lua

environment["(nan)"] = tonumber("-nan")

environment["(numeral)"] = function(value)
  if type(value) == "string" then spend(CONVERSION_STEPS + #value / BYTES_PER_STEP) end
end

-- ------------------------------------------------------------ compiling
local PIECE_BYTES = 2 ^ 14
local find = string.find

-- Like loadstring, but asks the watchdog between pieces, because some code takes Lua's compiler quadratic time.
local function load_in_time(text, name)
  if #text <= PIECE_BYTES then return loadstring(text, name) end
  local done = 0
  local function next_piece()
    core.answer(host.check_time())
    done = done + PIECE_BYTES
    return sub(text, done - PIECE_BYTES + 1, done)
  end
  -- `load` catches errors, but would first call the script's error handler, which removes the hook.
  local ok, chunk, message = pcall(load, next_piece, name)
  if not ok then return nil, chunk end
  return chunk, message
end

local function compile(code, name, is_nested)
  if sub(code, 1, 1) == "\27" then return nil, "bytecode is not accepted" end
  local plain, message = load_in_time(code, name)
  if not plain then return nil, message end
  local dump = string.dump(plain)
  local unfolded = (find(code, "%", 1, true) or find(code, "^", 1, true)) and host.without_folding(code, dump)
  if unfolded then
    plain = load_in_time(unfolded, name)
    dump = plain and string.dump(plain)
  end
  local guarded, has_ended
  if dump then guarded, has_ended = host.instrument(dump, is_nested) end
  if has_ended then stop, guarded = stop or "host", nil end
  collectgarbage("stop") -- Lua's loader of bytecode is not safe from incremental collection
  guarded = guarded and load_in_time(guarded)
  if not guarded then return nil, "function or expression too complex" end
  return setfenv(guarded, environment)
end

-- Outside a script, the host raises its own exception if it has ended the compiler.
function core.compile(code, name, is_nested)
  if is_nested and #code > PIECE_BYTES then core.export(core.answer(host.compiler_bytes(code))) end
  local chunk, message = compile(code, name, is_nested)
  if is_nested and stop then halt() end
  if chunk then return chunk end
  return nil, message
end

-- ------------------------------------------------------------ commands
-- Returns `raised` of version6/redis.lua with `spend` written out, which saves every command a call.
function core.new_raised(answer, OK, ROW)
  return function(steps, value, kind, ...)
    spent = spent + steps
    if spent > BUDGET then halt("steps") end
    if kind == nil then return value end
    if kind == ROW then return { ... } end
    if kind == OK then return { ok = value } end
    local reply, failed = answer(value, kind, ...)
    if failed then error(reply, 0) end
    return reply
  end
end

-- ------------------------------------------------------------ long strings
-- One instruction can convert or compare a whole string. So beyond HUGE_BYTES, the interval of the hook shrinks in
-- proportion to the longest string, reply or list of arguments, and the time between two calls stays within seconds.
local HUGE_BYTES, USUAL_INTERVAL = PRIVATE_KIB * 1024 / 16, INTERVAL
local INTERVAL_MIN = 100 -- the instructions of the hook itself count too
local gethook = debug.gethook

local function interval_for(bytes) return math.max(math.floor(USUAL_INTERVAL * HUGE_BYTES / bytes), INTERVAL_MIN) end

-- A coroutine cannot reach the hook of the main thread, which therefore calls this again when it continues.
function core.shorten_interval(bytes)
  if bytes > HUGE_BYTES and interval_for(bytes) < INTERVAL then
    INTERVAL = interval_for(bytes)
    core.rearm_coroutines()
  end
  if select(3, gethook()) > INTERVAL then
    spend(USUAL_INTERVAL)
    core.resume_counting()
  end
end

function core.note_long_reply(bytes)
  reserve(0, 0)
  if bytes > HUGE_BYTES then core.shorten_interval(bytes) end
end

function reserve(bytes, garbage)
  environment["(compare)"] = compare
  if collectgarbage("count") + (bytes + garbage) / 1024 > threshold then collect(bytes / 1024, garbage / 1024) end
  charged = charged + bytes + garbage
  if bytes > HUGE_BYTES or INTERVAL < USUAL_INTERVAL then core.shorten_interval(bytes) end
end

core.reserve = reserve

environment["(long)"] = function() reserve(0, 0) end -- no constant is huge, because the source code is limited

function core.arm(bytes)
  if undo then
    for at = 1, #undo do undo[at]() end
    undo = nil
  end
  if collectgarbage("count") > base * 1.75 then core.settle() end
  spent, stop, exact, ticks, free = 0, nil, true, SAMPLE_TICKS, FREE_BYTES
  environment["(compare)"] = bytes > LONG and compare
  INTERVAL = bytes > HUGE_BYTES and interval_for(bytes) or USUAL_INTERVAL
  sethook(tick, "", INTERVAL)
end

-- ------------------------------------------------------------ conversions to integers
-- C does not define the conversion of a number beyond 64 bits. x86-64 gives -2^63, which ARM does only for negative ones.

-- Returns an argument for a C function that converts it to an integer.
local function integer_argument(value)
  local number = tonumber(value)
  return number and not (number < 2 ^ 63) and -2 ^ 63 or value
end

local function converted(first, last, value, ...)
  if first <= 1 then value = integer_argument(value) end
  if last == 1 or select("#", ...) == 0 then return value, ... end
  return value, converted(first - 1, last - 1, ...)
end

-- Returns the arguments of a C function that converts those from `first` to `last` to integers.
function core.integer_arguments(first, last, ...)
  if select("#", ...) > 0 then return converted(first, last, ...) end
end

core.integer_argument = integer_argument

-- ------------------------------------------------------------ coroutines
-- The first tick comes after a varying number of instructions, so that sampling.lua also sees short coroutines.
local function first_tick()
  spent = spent - INTERVAL
  sethook(tick, "", INTERVAL)
  return tick()
end

function core.arm_coroutine(thread)
  spend(INTERVAL)
  sethook(thread, first_tick, "", 1 + (spent - spent % 1) * 0.618 % 1 * INTERVAL)
end

-- ------------------------------------------------------------ the watchdog
-- Lets the host stop a slow script.
--
-- The host is asked when the clock shows a new second. That must not change the script's cost, and the instructions of
-- the hook count too. So both cases execute the same instructions, and call a function that is not written in Lua.
-- `count_steps` then needs more of the stack than either call, so neither decides when the stack grows.

local count_steps, time, second = tick, os.time, 0
local polls = { [true] = rawequal, [false] = host.poll } -- the first returns false

function tick()
  local now = time()
  local reason = polls[now == second](spent, nil)
  second = now
  if reason then halt(reason) end
  count_steps()
end

return core
