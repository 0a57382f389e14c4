-- From cluster version 6 on, each file of this folder is appended to the file of the same name in the folder above,
-- and so shares its locals. Entries of earlier versions must execute exactly the instructions of those files.

-- Collects garbage sooner than version 5 does. Lua hashes only some bytes of a long string, so the dead versions of a
-- document share a hash chain, which each new version has to walk.
function core.arm(bytes)
  if undo then
    for at = 1, #undo do undo[at]() end
    undo = nil
  end
  if collectgarbage("count") > base * 1.75 then core.settle() end
  spent, stop, exact, ticks = 0, nil, true, SAMPLE_TICKS
  environment["(compare)"] = bytes > LONG and compare
  sethook(tick, "", INTERVAL)
end

-- ------------------------------------------------------------ functions that the extension replaces
-- The extension (native/) replaces these in a shared state. Each is a C function with or without the extension, so the
-- script's thread executes the same instructions either way.
local native = { call = host.call }
core.native = native

-- ------------------------------------------------------------ codecs
-- A codec call is charged by the size of its encoded text. Its Lua form runs in a coroutine of its own, because Lua
-- counts the instructions of each coroutine separately.

-- The steps by which a call may overdraw the budget before its price is known. This is far more than the Lua form
-- needs for any call that the extension accepts (native/codec.h).
local OVERDRAFT = SHARED_KIB * 2048

local yield = coroutine.yield
local job, input

local function run_job()
  sethook(tick, "", INTERVAL)
  local steps, output, bytes = job(input)
  sethook()
  return steps, output, bytes
end

local function stop_counting() sethook() end

-- Returns the results of a job and leaves no trace of its work in the counters. A job that fails pays for its work.
local function attempt(...)
  local spent_before, ticks_before, compare_before = spent, ticks, environment["(compare)"]
  job, input = ...
  spent, ticks = spent - OVERDRAFT, -1 -- no sampling window opens
  local ok, steps, output, bytes = xpcall(run_job, stop_counting)
  sethook()
  input, ticks, environment["(compare)"] = nil, ticks_before, compare_before
  if ok and steps then
    spent = spent_before
    return steps, output, bytes
  end
  spent = spent + OVERDRAFT
  if steps == "not enough memory" then stop = stop or "host" end
end

local worker = coroutine.wrap(function(next_job, next_input)
  while true do next_job, next_input = yield(attempt(next_job, next_input)) end
end)

local function results(...) return ... end -- keeps the caller's frame, which a tail call would drop

local default_settings = true

local function forget_settings() default_settings = true end

function core.note_codec_setting()
  if default_settings then core.undo_later(forget_settings) end
  default_settings = false
end

-- Returns the library function for a codec. `sized` takes one argument and returns the price, the one result and the
-- size of the encoded text, or nothing. Errors and unusual calls are left to `counted`, the function of version 5.
-- That includes all calls of a script that has a table whose traversal is sorted or charged (base.lua, holes.lua).
function core.priced_by_size(name, counted, sized)
  native[name] = assert -- returns its arguments; the extension returns `assert` and the results of `sized` instead
  return function(...)
    if exact and default_settings and not with_holes and select("#", ...) == 1 then
      local finish, first, second, third = native[name](worker, sized, ...)
      local steps, output, bytes = finish(first, second, third)
      if steps then
        if bytes > LONG then reserve(0, 0) end
        spend(steps)
        return output
      end
      if stop then halt() end
    end
    return results(counted(...))
  end
end

return core
