-- Lua's basic library and coroutines, without anything that reveals an address or the state of the collector.

local core = ...
local G, real, spend, halt, fail, placed = core.G, core.real, core.spend, core.halt, core.fail, core.placed
local bad_argument, bad_type, to_string, stopped = core.bad_argument, core.bad_type, core.to_string, core.stopped

local type, select, error, next, rawget, rawset = type, select, error, next, rawget, rawset
local unpack, tostring, pcall, xpcall = unpack, tostring, pcall, xpcall
local getmetatable, setmetatable, raw_metatable = getmetatable, setmetatable, debug.getmetatable
local format, sort = string.format, table.sort

G._VERSION, G.assert, G.error, G.type, G.select = _VERSION, assert, error, type, select
G.tonumber, G.rawequal, G.ipairs = tonumber, rawequal, ipairs

core.null = newproxy() -- cjson.null

-- ------------------------------------------------------------ objects as keys
-- Lua places a table, function or coroutine in a hash table by its address, which also displaces the other keys. A
-- table that ever had such a key is therefore traversed in sorted order, with objects in the order of their serials.
local NONE = {}
local serials, objects = NONE, NONE -- from object to serial and back
local sorted = NONE -- for each such table: true, or its keys as of the last traversal

local function forget() serials, objects, sorted = NONE, NONE, NONE end

local function remember()
  serials, objects, sorted = {}, {}, {}
  core.undo_later(forget)
end

local function serial_of(object)
  if serials == NONE then remember() end
  if not serials[object] then
    objects[#objects + 1] = object
    serials[object] = #objects
  end
  return serials[object]
end

local function note_object_key(table, key)
  serial_of(key)
  core.stop_charging_memory()
  for _ = 1, 100 do -- as far as Lua follows __newindex
    if type(table) ~= "table" then return end
    sorted[table] = sorted[table] or true
    local meta = raw_metatable(table)
    table = meta and rawget(meta, "__newindex")
  end
end

local KEY_GUARDS = {
  table = note_object_key, ["function"] = note_object_key, thread = note_object_key, userdata = note_object_key,
}
core.environment["(keys)"] = KEY_GUARDS

function core.note_key(table, key)
  if KEY_GUARDS[type(key)] then note_object_key(table, key) end
end

-- `current` is included although the script may just have removed it.
local function sorted_keys(table, current)
  local numbers, strings, others = {}, {}, {}
  local function add(key)
    local kind = type(key)
    if kind == "number" then
      numbers[#numbers + 1] = key
    elseif kind == "string" then
      strings[#strings + 1] = key
    else
      others[#others + 1] = key == false and -1 or key == true and 0 or serial_of(key)
    end
  end
  for key in next, table do add(key) end
  if with_holes and with_holes[table] then core.charge_next(table) end
  if current ~= nil and current == current and rawget(table, current) == nil then add(current) end
  spend((#numbers + #strings + #others) * 100)
  sort(numbers)
  sort(strings)
  sort(others)
  local keys, places = numbers, {}
  for at = 1, #strings do keys[#keys + 1] = strings[at] end
  for at = 1, #others do keys[#keys + 1] = objects[others[at]] or others[at] == 0 end
  for at = 1, #keys do places[keys[at]] = at end
  return { keys = keys, places = places }
end

local function sorted_next(table, key)
  if sorted == NONE then remember() end
  local order = sorted[table]
  if key == nil or type(order) ~= "table" or not order.places[key] then
    order = sorted_keys(table, key)
    sorted[table] = order
  end
  local keys = order.keys
  for at = (order.places[key] or 0) + 1, #keys do
    local value = rawget(table, keys[at])
    if value ~= nil then return keys[at], value end
  end
  return nil
end

local with_holes -- the tables that holes.lua tracks, if there are any

function core.set_tables_with_holes(tables) with_holes = tables end

-- The order of a read-only table would depend on earlier runs, which set KEYS and ARGV.
local function safe_next(table, key)
  if sorted[table] or real[table] then return sorted_next(real[table] or table, key) end
  if with_holes and with_holes[table] then return core.charge_next(table, key, next(table, key)) end
  return next(table, key)
end

-- The fastest iterator that is safe as long as no script code runs during the loop.
function core.iterator(table)
  return (sorted[table] or real[table] or with_holes and with_holes[table]) and safe_next or next
end

function G.next(...)
  local table, key = ...
  if sorted[table] or real[table] then return sorted_next(real[table] or table, key) end
  if with_holes and with_holes[table] then return core.charge_next(table, key, next(table, key)) end
  return next(...)
end

function G.pairs(...)
  local table = ...
  if type(table) ~= "table" then bad_type(1, "pairs", "table", ...) end
  return safe_next, table, nil
end

function G.tostring(...)
  local value = ...
  local kind = type(value)
  if kind == "number" then spend(80) end
  if not KEY_GUARDS[kind] then return tostring(...) end
  if value == core.null then return "userdata: (nil)" end
  local meta = raw_metatable(value)
  if meta and rawget(meta, "__tostring") ~= nil then return tostring(value) end
  return format("%s: 0x%012x", kind, serial_of(value) * 64)
end

-- ------------------------------------------------------------ raw access and metatables
function core.refuse_write() error("Attempt to modify a readonly table", 0) end

function G.rawget(...)
  local table, key = ...
  if real[table] and select("#", ...) > 1 then return rawget(real[table], key) end
  return rawget(...)
end

function G.rawset(...)
  local table, key, value = ...
  if real[table] and select("#", ...) > 2 then core.refuse_write() end
  if value == nil then core.note_removal(table) end
  if KEY_GUARDS[type(key)] then note_object_key(table, key) end
  return rawset(...)
end

local GLOBALS_METATABLE = core.protect({})

function G.getmetatable(...)
  local value = ...
  if real[value] then return value == G._G and GLOBALS_METATABLE or nil end
  return getmetatable(...)
end

function G.setmetatable(...)
  local table, meta = ...
  if real[table] and (type(meta) == "table" or (meta == nil and select("#", ...) > 1)) then core.refuse_write() end
  return setmetatable(...)
end

function G.unpack(...)
  local list, first, last = ...
  if type(list) == "table" then
    if first or last then
      local count = (core.to_int(last) or #list) - (core.to_int(first) or 1)
      -- Lua's own count would overflow, and it would write past the end of its stack.
      if count >= 2 ^ 31 - 1 and (last == nil or core.to_int(last)) then fail("too many results to unpack") end
      if count > 16 and count < 8000 then spend(count) end
      return unpack(...)
    end
    local count = #list
    if count > 16 and count < 8000 then spend(count) end
  end
  return unpack(...)
end

-- These results are constants, because real memory statistics differ between replicas.
local GC_OPTIONS = { stop = 0, restart = 0, collect = 0, count = 0, step = false, setpause = 200, setstepmul = 200 }

function G.collectgarbage(...)
  local option, amount = ...
  option = option == nil and "collect" or to_string(option) or bad_type(1, "collectgarbage", "string", ...)
  if GC_OPTIONS[option] == nil then bad_argument(1, "collectgarbage", "invalid option '" .. option .. "'") end
  if amount ~= nil and not tonumber(amount) then bad_type(2, "collectgarbage", "number", ...) end
  return GC_OPTIONS[option]
end

function G.gcinfo() return 0 end

-- ------------------------------------------------------------ protected calls
local handled -- whether `handler` saw the error that is being caught

local function handler(message)
  if not stopped() then message = placed(message, 1) end
  handled = true
  return message
end

-- Lua calls no handler when the process is out of memory. That is local to this node, so the script must not see it.
local function check_caught(message)
  if stopped() then halt() end
  if message == "not enough memory" and not handled then halt("host") end
  handled = false
  spend(400)
end

local UNPACK_MAX = 7900

-- Calls `body` with the first `count` arguments of a list and then `...`: more than unpack can return at once.
local function call_with(body, arguments, count, ...)
  if count == 0 then return body(...) end
  spend(select("#", ...))
  return call_with(body, arguments, count - 1, arguments[count], ...)
end

local function protected(body, ...)
  local count = select("#", ...)
  if type(body) ~= "function" then
    local meta = raw_metatable(body)
    if not (meta and type(rawget(meta, "__call")) == "function") then return pcall(body) end
  end
  if count == 0 then return xpcall(body, handler) end
  local arguments = { ... }
  spend(count)
  if count > UNPACK_MAX then
    local rest = count - UNPACK_MAX
    return xpcall(function() return call_with(body, arguments, rest, unpack(arguments, rest + 1, count)) end, handler)
  end
  return xpcall(function() return body(unpack(arguments, 1, count)) end, handler)
end

-- Redis' pcall returns the text of an error reply, not its table.
local function pcall_result(ok, ...)
  if ok then return true, ... end
  local message = ...
  check_caught(message)
  return false, type(message) == "table" and to_string(rawget(message, "err")) or message
end

function G.pcall(...)
  if ... == nil and select("#", ...) == 0 then bad_argument(1, "pcall", "value expected") end
  return pcall_result(protected(...))
end

-- The script's handler runs after the stack is unwound. Before that the hook may be off, if the error arose in it.
local function xpcall_result(on_error, ok, ...)
  if ok then return true, ... end
  local message = ...
  check_caught(message)
  for _ = 1, type(on_error) == "function" and 200 or 0 do -- as in Lua, the handler also handles its own errors
    ok, message = protected(on_error, message)
    if ok then return false, message end
    check_caught(message)
  end
  return false, "error in error handling"
end

function G.xpcall(...)
  if select("#", ...) < 2 then bad_argument(2, "xpcall", "value expected") end
  local body, on_error = ...
  return xpcall_result(on_error, protected(body))
end

-- ------------------------------------------------------------ loading code
local function compile(code, name)
  spend(5000 + #code * 100)
  core.reserve(#code + #name, #code * 32)
  return core.compile(code, name)
end

function G.loadstring(...)
  local code, name = ...
  code = to_string(code) or bad_type(1, "loadstring", "string", ...)
  return compile(code, name == nil and code or to_string(name) or bad_type(2, "loadstring", "string", ...))
end

function G.load(...)
  local reader, name = ...
  name = name == nil and "=(load)" or to_string(name) or bad_type(2, "load", "string", ...)
  if type(reader) ~= "function" then bad_type(1, "load", "function", ...) end
  local pieces = {}
  while true do
    local ok, piece = protected(reader)
    if not ok then
      check_caught(piece)
      return nil, piece
    end
    if piece == nil or piece == "" then return compile(G.table.concat(pieces), name) end
    if not to_string(piece) then return nil, "reader function must return a string" end
    pieces[#pieces + 1] = piece
  end
end

-- ------------------------------------------------------------ coroutines
local create, resume, status = coroutine.create, coroutine.resume, coroutine.status
local threads -- the coroutines of this run; each has its own hook, which Lua stores by address

local function release_threads()
  for at = 1, #threads do debug.sethook(threads[at]) end
  threads = nil
end

local function start(...)
  local thread = create(...)
  core.arm_coroutine(thread)
  if not threads then
    threads = {}
    core.undo_later(release_threads)
  end
  threads[#threads + 1] = thread
  return thread
end

local function resumed(thread, ok, ...)
  if ok then return true, ... end
  local top = debug.getinfo(thread, 0, "f")
  handled = top and (top.func == error or top.func == assert)
  check_caught((...))
  return false, status(thread) == "dead" and placed(..., 0, thread) or ...
end

local function unwrapped(ok, ...)
  if ok then return ... end
  if to_string((...)) then fail(...) end
  error(..., 0)
end

G.coroutine = core.protect({
  create = function(...) return (start(...)) end,
  resume = function(...) return resumed(..., resume(...)) end,
  wrap = function(...)
    local thread = start(...)
    return core.add_to_library(function(...) return unwrapped(resumed(thread, resume(thread, ...))) end)
  end,
  status = status,
  running = coroutine.running,
  yield = coroutine.yield,
})
