-- What a script may see and do, and the way in and out of it (raftkv/scripting/engine.py).
--
-- Every replica runs a script, and each must come to the same: nothing here depends on an address, on a clock, on the
-- collector of garbage or on what ran before. Steps are instructions of the virtual machine, counted in `tick`; what
-- runs long in C is charged for by its size. Nothing is kept from one run to the next but compiled functions.

local host_call, host_take, host_patch, sha1, BUDGET, SMALL_KIB, LARGE_KIB, whole = ...
-- BUDGET: steps of one script. A script that needs more than SMALL_KIB runs again, alone in a state of its own; it may hold
-- LARGE_KIB there.
-- whole: this state serves a single script that needs much; garbage is collected at the same steps on each replica.

local type, select, error, next, rawget, rawset, rawequal = type, select, error, next, rawget, rawset, rawequal
local unpack, tostring, getmetatable, setmetatable = unpack, tostring, getmetatable, setmetatable
local xpcall, loadstring, setfenv, newproxy, collectgarbage = xpcall, loadstring, setfenv, newproxy, collectgarbage
local sethook, getinfo, dump = debug.sethook, debug.getinfo, string.dump
local format, find, gsub, sub = string.format, string.find, string.gsub, string.sub

local INTERVAL = 1000 -- steps between two looks at what was spent
local COMMAND = 250 -- steps that a command costs
local FREE = 65536 -- strings up to this length are not looked at

-- ------------------------------------------------------------ limits
local spent, base, collect_at = 0, 0, 0
local stop -- why the script ends, whatever it does about it: "steps", "memory", "again", "failed"
local STOP = {}

local function halt(reason)
  stop, spent = reason, -1e18 -- whatever could catch this raises it again: on the way out nothing is counted
  error(STOP, 0)
end

local function look(more)
  if stop then return end
  local used = collectgarbage("count") + more
  if not whole then
    if used > SMALL_KIB then halt("again") end
  elseif used > collect_at then
    collectgarbage("collect")
    collectgarbage("stop")
    local live = collectgarbage("count") + more - base
    if live > LARGE_KIB then halt("memory") end
    collect_at = base + 2 * live + SMALL_KIB
  end
end

local function tick()
  spent = spent + INTERVAL
  if spent > BUDGET then halt("steps") end
  look(0)
end

local function spend(steps)
  spent = spent + steps
  if spent > BUDGET then halt("steps") end
end

-- So many bytes are about to be made, or gone over.
local function grow(bytes)
  if bytes > FREE then
    spend(bytes / 64)
    look(bytes / 1024)
  end
end

-- ------------------------------------------------------------ errors
-- Where the script was; with `near` only if it called what runs now itself, and not by pcall.
local function position(near)
  local level = 3
  while true do
    local info = getinfo(level, "Sl")
    if not info or (near and info.source == "=pcall") then return end
    if sub(info.source, 1, 6) == "@user_" then return info.short_src, info.currentline end
    level = level + 1
  end
end

-- An error that arose here in the script's name is the script's, where it called.
local function placed(message)
  if type(message) == "string" and find(message, "^prelude:%d+: ") then
    local source, line = position(true)
    return (gsub(message, "^prelude:%d+: ", source and (source .. ":" .. line .. ": ") or "", 1))
  end
  return type(message) == "string" and gsub(message, "^pcall:%d+: ", "") or message
end

-- Raise an error that begins with where the script called.
local function fail(message)
  local source, line = position(true)
  error((source and (source .. ":" .. line .. ": ") or "") .. message, 0)
end

local function caught(ok, message, ...)
  if ok then return true, message, ... end
  if stop then error(STOP, 0) end
  if type(message) == "table" and type(rawget(message, "err")) == "string" then message = rawget(message, "err") end
  return false, message
end

-- Named after what Redis has in its place, which says no line.
local called = loadstring([[
  local unpack = unpack
  local function all(...) return ... end
  return function(body, arguments, count) return function() return all(body(unpack(arguments, 1, count))) end end
]], "=pcall")()

local function guarded(body, handler, ...)
  return caught(xpcall(called(body, { ... }, select("#", ...)), handler))
end

-- ------------------------------------------------------------ tables that cannot be changed
local real = {} -- by what stands for them

local function readonly() error("Attempt to modify a readonly table", 2) end

local function protect(contents)
  local shown = setmetatable({}, { __index = contents, __newindex = readonly, __metatable = false })
  real[shown] = contents
  return shown
end

local function check_writable(table)
  if real[table] then error({ err = "ERR Attempt to modify a readonly table" }, 0) end
end

-- ------------------------------------------------------------ the basic library
local G = {}
local environment = protect(G)
setmetatable(G, {
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
})

-- Tables and functions stand in a table by their addresses, which differ from node to node.
local function check_order(table)
  for key in next, table do
    local kind = type(key)
    if kind ~= "string" and kind ~= "number" and kind ~= "boolean" then
      error("a table with a " .. kind .. " as a key has no order that all replicas share", 3)
    end
  end
end

local function ordered_next(table, key)
  table = real[table] or table
  if key == nil and type(table) == "table" then check_order(table) end
  return next(table, key)
end

local names, named -- what tostring has called tables and functions in this run

local function text_of(value)
  local kind = type(value)
  if kind == "string" or kind == "number" or kind == "boolean" or kind == "nil" then return tostring(value) end
  local meta = getmetatable(value)
  if kind == "userdata" or (type(meta) == "table" and rawget(meta, "__tostring")) then return tostring(value) end
  names = names or {}
  if not names[value] then
    named = named + 1
    names[value] = format("%s: 0x%012x", kind, named * 64)
  end
  return names[value]
end

local function compile(code, name)
  if sub(code, 1, 1) == "\27" then return nil, "bytecode is not accepted" end
  local made, message = loadstring(code, name)
  if not made then return nil, message end
  return setfenv(loadstring(host_patch(dump(made)), name), environment)
end

local function compile_inner(code, name)
  if sub(code, 1, 1) == "\27" then return compile(code) end
  spend(#code * 4)
  return compile(host_patch(code), name or "@user_script")
end

G._G, G._VERSION = environment, _VERSION
G.assert, G.error, G.type, G.select, G.unpack = assert, error, type, select, unpack
G.tonumber, G.rawequal, G.ipairs, G.tostring, G.next = tonumber, rawequal, ipairs, text_of, ordered_next
function G.pairs(table)
  local contents = real[table] or table
  if type(contents) ~= "table" then
    error("bad argument #1 to 'pairs' (table expected, got " .. (table == nil and "nil" or type(table)) .. ")", 2)
  end
  check_order(contents)
  return next, contents, nil
end
function G.rawget(table, key) return rawget(real[table] or table, key) end
function G.rawset(table, key, value)
  check_writable(table)
  return rawset(table, key, value)
end
function G.getmetatable(value) return (getmetatable(value)) end
function G.pcall(body, ...) return guarded(body, placed, ...) end
function G.xpcall(body, handler)
  return guarded(body, function(message)
    if stop then return message end
    return handler(placed(message))
  end)
end
function G.loadstring(code, name) return compile_inner(tostring(code), name) end
function G.load(piece, name)
  local pieces = {}
  repeat
    local one = piece()
    pieces[#pieces + 1] = one
  until one == nil or one == ""
  return compile_inner(G.table.concat(pieces), name or "=(load)")
end
-- Memory is no business of a script: what it would learn differs between replicas.
function G.collectgarbage() return 0 end
function G.gcinfo() return 0, 0 end

-- ------------------------------------------------------------ .. on strings of any length
-- Where it can run again and again, `a .. b` is written `a .. __join .. b` (raftkv/scripting/source.py), so that it
-- comes here.
local join, held, right = newproxy(true), newproxy(true), nil
local function plain(value) return type(value) == "string" or type(value) == "number" end
getmetatable(join).__concat = function(_, value)
  right = value
  return held
end
getmetatable(held).__concat = function(left)
  local value = right
  right = nil
  if plain(left) and plain(value) then
    local size = (type(left) == "string" and #left or 0) + (type(value) == "string" and #value or 0)
    if size > FREE then grow(size) end
    return left .. value
  end
  local meta = getmetatable(value)
  if type(meta) == "table" and rawget(meta, "__concat") then return left .. value end
  error("attempt to concatenate a " .. type(plain(left) and value or left) .. " value", 2)
end
getmetatable(join).__metatable, getmetatable(held).__metatable = false, false
G.__join = join

local unheld = {} -- functions of a script that know what stands for the right side
function G.setmetatable(table, meta)
  check_writable(table)
  local concat = type(meta) == "table" and rawget(meta, "__concat")
  if concat and not unheld[concat] then
    local function both(left, value)
      if rawequal(value, held) then value = right end
      return concat(left, value)
    end
    unheld[both] = true
    rawset(meta, "__concat", both)
  end
  return setmetatable(table, meta)
end

-- ------------------------------------------------------------ coroutines
local started -- in this run; each has a hook of its own
local create, resume, status, running, yield =
  coroutine.create, coroutine.resume, coroutine.status, coroutine.running, coroutine.yield

local function begin(body)
  spend(INTERVAL)
  local made = create(body)
  sethook(made, tick, "", INTERVAL)
  started = started or {}
  started[#started + 1] = made
  return made
end

local function resumed(ok, ...)
  if stop then error(STOP, 0) end
  return ok, ...
end

local function passed(ok, message, ...)
  if ok then return message, ... end
  if stop then error(STOP, 0) end
  error(message, type(message) == "string" and 3 or 0)
end

G.coroutine = protect({
  create = begin,
  resume = function(thread, ...) return resumed(resume(thread, ...)) end,
  wrap = function(body)
    local thread = begin(body)
    return function(...) return passed(resume(thread, ...)) end
  end,
  status = status,
  running = running,
  yield = yield,
})

-- ------------------------------------------------------------ from and to the host
-- What a command answers comes as one value; where that is not enough, a second one says what it is.
local OK, ERROR, ROW, ENDED, EMPTY, MARKED = 1, 2, 3, 4, 5, 6
local resp = 2

local function unusual(value, kind, ...)
  if kind == ROW then return { ... } end
  if kind == EMPTY then return nil end
  if kind == ENDED then halt(value) end
  look(0)
  return value
end

local function answer(value, kind, ...)
  if kind == nil then return value end
  if kind == OK then return { ok = value } end
  if kind == ERROR then return { err = value } end
  return unusual(value, kind, ...)
end

local function answer_or_raise(value, kind, ...)
  if kind == nil then return value end
  if kind == OK then return { ok = value } end
  if kind == ERROR then error({ err = value }, 0) end
  return unusual(value, kind, ...)
end

local redis = {}
function redis.call(...)
  spent = spent + COMMAND
  return answer_or_raise(host_call(...))
end
function redis.pcall(...)
  spent = spent + COMMAND
  return answer(host_call(...))
end

-- ------------------------------------------------------------ replies
-- A table becomes a row of values; `true, kind, count` stands before what belongs together.
local ARRAY, STATUS, FAILURE, DOUBLE, MAP, SET, BOOLEAN, BIG, VERBATIM = 1, 2, 3, 4, 5, 6, 7, 8, 9
local DEPTH = 100
local FIELDS = { { "err", FAILURE }, { "ok", STATUS }, { "double", DOUBLE }, { "big_number", BIG } }
local flatten

local function flatten_pairs(row, table, kind, depth)
  local at, count = #row, 0
  row[at + 1], row[at + 2], row[at + 3] = true, kind, 0
  check_order(table)
  for key, value in next, table do
    count = count + 1
    flatten(row, key, depth)
    if kind == MAP then flatten(row, value, depth) end
  end
  row[at + 3] = count
end

function flatten(row, value, depth)
  local kind, at = type(value), #row
  if kind == "string" or kind == "number" then
    row[at + 1] = value
  elseif kind == "boolean" and (value or resp == 3) then
    row[at + 1], row[at + 2], row[at + 3] = true, BOOLEAN, (value and 1 or 0) + (resp == 3 and 2 or 0)
  elseif kind ~= "table" then
    row[at + 1] = false
  elseif depth > DEPTH then
    row[at + 1], row[at + 2], row[at + 3], row[at + 4] = true, FAILURE, 1, "ERR reached lua stack limit"
  else
    value = real[value] or value
    for _, field in next, FIELDS do
      local one = rawget(value, field[1])
      if type(one) == "string" or (type(one) == "number" and field[2] == DOUBLE) then
        row[at + 1], row[at + 2], row[at + 3], row[at + 4] = true, field[2], 1, one
        return
      end
    end
    local verbatim = rawget(value, "verbatim_string")
    if type(verbatim) == "table" and rawget(verbatim, "string") and rawget(verbatim, "format") then
      row[at + 1], row[at + 2], row[at + 3] = true, VERBATIM, 2
      row[at + 4], row[at + 5] = rawget(verbatim, "string"), rawget(verbatim, "format")
      return
    end
    if type(rawget(value, "map")) == "table" then return flatten_pairs(row, rawget(value, "map"), MAP, depth + 1) end
    if type(rawget(value, "set")) == "table" then return flatten_pairs(row, rawget(value, "set"), SET, depth + 1) end
    local count = 0
    row[at + 1], row[at + 2], row[at + 3] = true, ARRAY, 0
    while rawget(value, count + 1) ~= nil do
      count = count + 1
      flatten(row, rawget(value, count), depth + 1)
    end
    row[at + 3] = count
  end
end

local TAKEN = 200

local function leave(value)
  local kind = type(value)
  if kind == "string" or kind == "number" or value == nil then return value end
  if kind == "table" and type(rawget(value, "ok")) == "string" and not rawget(value, "err") then
    return OK, rawget(value, "ok")
  end
  local row = {}
  flatten(row, value, 1)
  local size = #row
  for at = 1, size - TAKEN, TAKEN do
    host_take(unpack(row, at, at + TAKEN - 1))
  end
  return ROW, unpack(row, size - (size - 1) % TAKEN, size)
end

-- ------------------------------------------------------------ in and out
local function failed(message)
  if stop then return STOP end
  local source, line = position()
  if type(message) == "table" then
    local text = rawget(message, "err")
    return { type(text) == "string" and text or "ERR unknown error", source, line }
  end
  return { "ERR " .. tostring(placed(message)), source, line }
end

local left -- functions that undo what a run has changed

local function undo_later(restore)
  left = left or {}
  left[#left + 1] = restore
end

local function prepare()
  spent, stop, names, named, resp, right = 0, nil, nil, 0, 2, nil
  if left then
    for at = 1, #left do left[at]() end
    left = nil
  end
  if whole then collect_at = base + SMALL_KIB end
  sethook(tick, "", INTERVAL)
end

local function finish(ok, value)
  if started then
    for at = 1, #started do sethook(started[at]) end
    started = nil
  end
  if ok then return leave(value) end
  if stop then return ENDED, stop end
  if type(value) ~= "table" then return ERROR, "ERR " .. tostring(value) end -- there was no room left to say where
  return ERROR, value[1], value[2], value[3]
end

local function split(count, first, ...)
  if count == 1 then return { first }, { ... } end
  if count == 0 then return {}, { first, ... } end
  local all = { first, ... }
  return { unpack(all, 1, count) }, { unpack(all, count + 1) }
end

local function run(script, count, ...)
  prepare()
  G.KEYS, G.ARGV = split(count, ...)
  return finish(xpcall(script, failed))
end

-- With more words than the stack of a call should hold.
local function run_long(script, keys, arguments)
  prepare()
  G.KEYS, G.ARGV = keys, arguments
  return finish(xpcall(script, failed))
end

local function settle()
  collectgarbage("collect")
  collectgarbage("stop")
  base = collectgarbage("count")
end

-- Collects garbage that scripts have left, if there is more than `kib`; what is held then. By default soon, where a
-- collection is cheap: memory that is used again is in the processor's cache.
local function tidy(kib)
  if collectgarbage("count") > base + (kib or math.min(2 * base, 4096)) then settle() end
  return base
end

return {
  G = G, redis = redis, protect = protect, real = real, check_writable = check_writable, spend = spend, grow = grow,
  placed = placed, fail = fail, undo_later = undo_later, check_order = check_order, prepare = prepare, finish = finish,
  failed = failed, sha1 = sha1, host_call = host_call, answer = answer, split = split,
  respond = function(version)
    resp = version
    host_call("\0resp", version)
  end,
  compile = compile, run = run, run_long = run_long, settle = settle, tidy = tidy,
}
