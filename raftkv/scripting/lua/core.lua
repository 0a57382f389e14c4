-- Limits, error positions and read-only tables. The other files of the script library build on these.
--
-- A script starts in the shared Lua state and may be restarted in a private one (see engine.py). Until it leaves the
-- shared state it must execute the same instructions in both, because instructions are what is counted. So no file of
-- this library keeps a cache from one run to the next, and only `collect` looks at `private`.

local host, BUDGET, SHARED_KIB, PRIVATE_KIB, private = ...

local type, error, next, tonumber, select, setmetatable = type, error, next, tonumber, select, setmetatable
local collectgarbage, xpcall, sethook, getinfo = collectgarbage, xpcall, debug.sethook, debug.getinfo
local match, sub = string.match, string.sub

local core = { host = host, REPLY_BYTES = PRIVATE_KIB * 1024 }

-- ------------------------------------------------------------ limits
-- A step is one instruction. Work done in C or in the host is charged at about one step per 10 ns.
local INTERVAL = 1000 -- instructions between two calls of the hook
local SAMPLE_TICKS = 64 -- calls of the hook between two windows of sampling.lua
local LONG = 1024 -- strings longer than this many bytes are charged by length
local SHARED_DEPTH = 5000 -- a stack overflow would change the depth limit of the shared state for later scripts
local STEPS_PER_KIB = 400 -- to allocate and free small objects
local STOP = {}

-- Globals as the bytecode sees them. Names in parentheses are for the guards that bytecode.py inserts.
local environment = { ["(type)"] = type, ["(zero)"] = 0, ["(compare)"] = false }

local spent, stop = 0, nil -- `stop` is why the script must end: "steps", "memory", "restart" or "host"
local ticks -- calls of the hook until the next window
local threshold -- KiB in use at which `collect` is called
local base, live, charged = 0, 0, 0 -- KiB in use before the run and after the last collection; bytes charged since
local exact -- whether the memory in use is the same on every replica
local too_deep = private and rawequal or getinfo -- one call either way, and always false in a private state

local function halt(reason)
  sethook()
  stop = stop or reason
  error(STOP, 0)
end

local function spend(steps)
  spent = spent + steps
  if spent > BUDGET then halt("steps") end
end

local function collect(more, garbage)
  if not private then halt("restart") end
  local used = collectgarbage("count") - base
  local small = used - live - charged / 1024
  collectgarbage("collect")
  core.after_collection()
  live, charged = collectgarbage("count") - base, 0
  if live + more > PRIVATE_KIB then halt("memory") end
  local room = math.max(math.min(live, PRIVATE_KIB - live), 2 * SHARED_KIB)
  threshold = base + live + more + room
  if garbage > room then
    threshold = 0 -- the collector runs during the next call; the check after it stops the collector again
  else
    collectgarbage("stop")
  end
  if exact then spend(math.max(small, 0) * STEPS_PER_KIB + live * 8) end
end

local function tick()
  spent = spent + INTERVAL
  if spent > BUDGET then halt("steps") end
  if collectgarbage("count") > threshold then collect(0, 0) end
  if too_deep(SHARED_DEPTH, "") then halt("restart") end
  ticks = ticks - 1
  if ticks == 0 then
    ticks = SAMPLE_TICKS
    core.open_window(SAMPLE_TICKS * INTERVAL, spent)
  end
end

function core.resume_counting() sethook(tick, "", INTERVAL) end

local function compare(left, right)
  if type(left) == "string" and type(right) == "string" then spend((#left < #right and #left or #right) / 128) end
end

-- Call before allocating `bytes`, plus `garbage` bytes that are dropped at once.
local function reserve(bytes, garbage)
  environment["(compare)"] = compare -- comparisons are free until the script holds a long string
  if collectgarbage("count") + (bytes + garbage) / 1024 > threshold then collect(bytes / 1024, garbage / 1024) end
  charged = charged + bytes + garbage
end

-- Call for a string that is copied in one piece.
local function copy(bytes)
  if bytes > LONG then reserve(bytes, 0) end
  spend(bytes / 16 + 4)
end

-- Call for a string that C builds in a luaL_Buffer, which leaves its intermediate strings as garbage.
local function build(bytes)
  if bytes > LONG then reserve(bytes, bytes * (bytes > 65536 and 7 or 1)) end
  spend(bytes / 2 + 4)
end

environment["(concat)"] = function(total, left, right)
  local bytes = 0
  if type(left) == "string" then bytes = #left else spent = spent + 200 end -- a number is formatted
  if right then
    if type(right) == "string" then bytes = bytes + #right else spent = spent + 200 end
  end
  total, spent = total + bytes, spent + bytes / 16
  if total > LONG then
    reserve(total, 0)
    spend(0)
  end
  return total
end

local undo -- functions that reset what the last run changed

function core.undo_later(reset)
  undo = undo or {}
  undo[#undo + 1] = reset
end

-- Collects garbage and returns the KiB still in use.
function core.settle()
  collectgarbage("collect")
  collectgarbage("stop")
  base = collectgarbage("count")
  -- A private state first collects well after the point where the shared state gives up: a collection can change
  -- the order of a table's keys.
  threshold = private and base + 2 * SHARED_KIB or SHARED_KIB
  return base
end

-- Starts counting. `bytes` is the size of the arguments.
function core.arm(bytes)
  if undo then
    for at = 1, #undo do undo[at]() end
    undo = nil
  end
  -- Collect early, while the memory is still in the processor's cache.
  if collectgarbage("count") > base + 4096 then core.settle() end
  spent, stop, exact, ticks = 0, nil, true, SAMPLE_TICKS
  environment["(compare)"] = bytes > LONG and compare
  sethook(tick, "", INTERVAL)
end

function core.arm_coroutine(thread)
  spend(INTERVAL) -- it may end before its first tick
  sethook(thread, tick, "", INTERVAL)
end

-- A table with object keys is resized at points that depend on addresses, so memory must stop costing steps.
function core.stop_charging_memory() exact = false end

function core.stopped() return stop end

-- ------------------------------------------------------------ errors
-- Redis' library is written in C, so its errors carry the line of the script and the name under which the script
-- called it. Ours carry a line of these files until `placed` rewrites them.
local function fail(message) error("prelude:0: " .. message, 0) end

local function frame(thread, level, what)
  if thread then return getinfo(thread, level, what) end
  local info = getinfo(level + 2, what) -- levels count from the caller's caller
  return info
end

local function is_script(info) return info.source ~= "=prelude" and info.what ~= "C" and info.what ~= "tail" end

local function renamed(text, callee)
  local number, name, reason = match(text, "^bad argument #(%d+) to '([^']*)'( %(.*)$")
  if not number then return text end
  if callee.namewhat == "method" then
    number = number - 1
    if number == 0 then return "calling '" .. callee.name .. "' on bad self" .. reason end
  end
  return "bad argument #" .. number .. " to '" .. (callee.name or name) .. "'" .. reason
end

-- Rewrites an error as Redis would have raised it. `level` is the frame that raised it, counted from the caller.
function core.placed(message, level, thread)
  if type(message) ~= "string" then return message end
  copy(#message)
  local text = match(message, "^prelude:%d+: (.*)")
  if not text then return message end
  local callee
  while true do
    local info = frame(thread, thread and level or level + 1, "Slnf")
    spend(50 + level / 4)
    if not info or info.func == xpcall then return (renamed(text, { name = "?" })) end
    if is_script(info) then
      if not callee then return text end -- error(message, 2) pointed at the library
      return info.short_src .. ":" .. info.currentline .. ": " .. renamed(text, callee)
    end
    if info.what ~= "C" then callee = info end
    level = level + 1
  end
end

-- Returns the source name and line of the script's innermost frame.
function core.position()
  for level = 2, math.huge do
    local info = getinfo(level, "Sl")
    if not info then return end
    if is_script(info) then return info.source, info.currentline end
  end
end

-- ------------------------------------------------------------ arguments, as lauxlib checks them
local function bad_argument(position, name, reason)
  fail("bad argument #" .. position .. " to '" .. name .. "' (" .. reason .. ")")
end

local function bad_type(position, name, wanted, ...)
  local kind = select("#", ...) < position and "no value" or type((select(position, ...)))
  bad_argument(position, name, wanted .. " expected, got " .. kind)
end

-- Converts a string or a number to a string. Returns nil for other types.
local function to_string(value)
  local kind = type(value)
  if kind == "string" then return value end
  if kind == "number" then return value .. "" end
end

-- Converts a number or a numeric string to a C `long`. Returns nil for other values.
local function to_long(value)
  value = value and tonumber(value)
  if not value then return nil end
  if not (value > -2 ^ 63 and value < 2 ^ 63) then return -2 ^ 63 end
  return value >= 0 and value - value % 1 or value + -value % 1
end

-- Like to_long, for a C `int`.
local function to_int(value)
  value = to_long(value)
  if not value or (value >= -2 ^ 31 and value < 2 ^ 31) then return value end
  value = value % 2 ^ 32
  return value >= 2 ^ 31 and value - 2 ^ 32 or value
end

-- ------------------------------------------------------------ read-only tables
local real = {} -- the contents of each read-only table
local library = {} -- library functions; a script calls them without a tail call, so that its own frame is kept
environment["(library)"] = library

local made_in_run = {} -- metatable that adds the library functions created during the current run
setmetatable(library, made_in_run)

local function forget_functions() made_in_run.__index = nil end

function core.add_to_library(made)
  if not made_in_run.__index then
    made_in_run.__index = {}
    core.undo_later(forget_functions)
  end
  made_in_run.__index[made] = true
  return made
end

local function refuse_write() fail("Attempt to modify a readonly table") end

function core.protect(contents)
  local proxy = setmetatable({}, { __index = contents, __newindex = refuse_write })
  real[proxy] = contents
  return proxy
end

function core.missing_global(_, name)
  fail(to_string(name) and "Script attempted to access nonexistent global variable '" .. name .. "'"
    or "Second argument to luaProtectedTableError must be a string or number")
end

local G = setmetatable({}, { __index = core.missing_global })
G._G = core.protect(G)

-- Called once all files are loaded. bytecode.py redirects assignments to a name that `environment` never holds.
function core.seal()
  for name, value in next, G do environment[name] = value end
  environment.redis, environment.server = nil, nil -- these change while a function library loads
  setmetatable(environment, { __index = G, __newindex = refuse_write })
  for _, contents in next, real do
    for _, value in next, contents do
      if type(value) == "function" then library[value] = true end
    end
  end
  core.settle()
end

-- Compiles source code and inserts the guards. Returns the function, or nil and the compiler's message.
function core.compile(code, name)
  if sub(code, 1, 1) == "\27" then return nil, "bytecode is not accepted" end
  local plain, message = loadstring(code, name)
  if not plain then return nil, message end
  local guarded = host.instrument(string.dump(plain))
  guarded = guarded and loadstring(guarded)
  if not guarded then return nil, "function or expression too complex" end
  return setfenv(guarded, environment)
end

core.G, core.environment, core.real, core.LONG = G, environment, real, LONG
core.halt, core.spend, core.reserve, core.copy, core.build = halt, spend, reserve, copy, build
core.fail, core.bad_argument, core.bad_type = fail, bad_argument, bad_type
core.to_string, core.to_long, core.to_int = to_string, to_long, to_int
return core
