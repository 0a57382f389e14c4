-- The entry points that engine.py calls, and the conversion of what a script returns.

local core = ...
local G, real, spend, arm, refuse = core.G, core.real, core.spend, core.arm, core.refuse
local type, select, next, rawget, unpack, xpcall = type, select, next, rawget, unpack, xpcall
local sethook, find = debug.sethook, string.find

local OK, ERROR, ROW, ENDED = 1, 2, 3, 4 -- as in values.py

-- ------------------------------------------------------------ replies
-- A table is flattened into a row of values, in which `true, kind, count` precedes each aggregate or special reply.
local ARRAY, STATUS, FAILURE, DOUBLE, MAP, SET, BOOLEAN, BIG, VERBATIM = 1, 2, 3, 4, 5, 6, 7, 8, 9
local DEPTH_MAX = 100
local RETURNED_MAX = 200 -- a longer row is sent ahead in pieces
local row, size, bytes

local function add_head(kind, count)
  row[size + 1], row[size + 2], row[size + 3] = true, kind, count
  size = size + 3
  spend(100)
end

local function add_text(text)
  size, bytes = size + 1, bytes + #text
  row[size] = text
end

local function add_special(kind, text)
  add_head(kind, 1)
  add_text(text)
  return true
end

local flatten

local function add_pairs(table, kind, depth)
  add_head(kind, 0)
  local head, count = size, 0
  for key, value in core.iterator(table), table do
    count = count + 1
    flatten(key, depth + 1)
    if kind == MAP then flatten(value, depth + 1) end
  end
  row[head] = count
  return true
end

-- Adds a table that has one of the fields that mark a non-array reply in Redis. Returns nil for other tables.
local function add_typed(table, depth)
  local field = rawget(table, "err")
  if field and type(field) == "string" then return add_special(FAILURE, field) end
  field = rawget(table, "ok")
  if field and type(field) == "string" then return add_special(STATUS, field) end
  field = rawget(table, "double")
  if field and type(field) == "number" then return add_special(DOUBLE, string.format("%.17g", field)) end
  field = rawget(table, "big_number")
  if field and type(field) == "string" then return add_special(BIG, field) end
  field = rawget(table, "verbatim_string")
  if field and type(field) == "table" then
    local format, text = rawget(field, "format"), rawget(field, "string")
    if type(format) == "string" and type(text) == "string" then
      add_special(VERBATIM, format)
      add_text(text)
      return true
    end
  end
  field = rawget(table, "map")
  if field and type(field) == "table" then return add_pairs(field, MAP, depth) end
  field = rawget(table, "set")
  if field and type(field) == "table" then return add_pairs(field, SET, depth) end
end

function flatten(value, depth)
  local kind = type(value)
  if kind == "string" or kind == "number" then
    size = size + 1
    row[size] = value
    if kind == "string" then bytes = bytes + #value end
  elseif kind == "boolean" and core.resp == 3 then
    add_head(BOOLEAN, value and 1 or 0)
  elseif kind ~= "table" then
    size = size + 1
    row[size] = value == true and 1
  elseif depth > DEPTH_MAX then
    add_special(FAILURE, "ERR reached lua stack limit")
  elseif not add_typed(value, depth) then
    add_head(ARRAY, 0)
    local head, count, item = size, 0, rawget(value, 1)
    while item ~= nil do
      count = count + 1
      flatten(item, depth + 1)
      item = rawget(value, count + 1)
    end
    row[head] = count
  end
end

-- ------------------------------------------------------------ a run
local body, body_bytes -- the function to run, and the size of its arguments

-- The step hook is installed only inside this function, which runs under xpcall.
local function counted()
  arm(body_bytes)
  local value = body()
  local kind = type(value)
  if kind == "string" or kind == "number" or value == nil then
    sethook()
    return value
  end
  if kind == "table" and rawget(value, "ok") == "OK" and not rawget(value, "err") then
    sethook()
    return nil, OK
  end
  row, size, bytes = {}, 0, 0
  flatten(value, 1)
  if bytes > core.REPLY_BYTES then core.halt("memory") end -- one string may be in the reply many times
  sethook()
  return nil, ROW
end

local function failed(message)
  sethook()
  if core.stopped() then return {} end
  local source, line = core.position()
  if type(message) == "table" then
    return { core.to_string(rawget(message, "err")) or "ERR unknown error", source, line }
  end
  message = core.placed(message, 1)
  return { "ERR " .. G.tostring(message), source, line }
end

local function finish(ok, value, kind)
  body, G.KEYS, G.ARGV = nil, nil, nil
  if ok and not kind then return value end
  local values = row
  row = nil
  if kind == OK then return OK, false end
  if ok then
    if size <= RETURNED_MAX then return ROW, unpack(values, 1, size) end
    core.send(values, size - 1)
    return ROW, values[size]
  end
  sethook()
  if core.stopped() then return ENDED, core.stopped() end
  if type(value) == "table" then return ERROR, value[1], value[2], value[3] end
  if value == "not enough memory" then return ENDED, "host" end
  return ERROR, "ERR " .. value, nil, nil -- the handler had no room to run
end

local function split(count, ...)
  if count == 0 then return {}, { ... } end
  if count == 1 then return { (...) }, { select(2, ...) } end
  return { unpack({ ... }, 1, count) }, { select(count + 1, ...) }
end

-- ------------------------------------------------------------ function libraries
-- A library is run again for each call of one of its functions, so that no state outlives the call.
local FLAGS = {
  ["no-writes"] = true, ["allow-oom"] = true, ["allow-stale"] = true, ["no-cluster"] = true,
  ["allow-cross-slot-keys"] = true,
}
local FIELDS = { function_name = true, callback = true, flags = true, description = true }
local callbacks, declarations -- of the library that is loading

local function flags_of(flags)
  if type(flags) ~= "table" then
    refuse("flags argument to redis.register_function must be a table representing function flags")
  end
  local names = {}
  for at, flag in ipairs(flags) do
    names[at] = type(flag) == "string" and G.string.lower(flag)
    if not FLAGS[names[at]] then refuse("unknown flag given") end
  end
  return table.concat(names, " ")
end

local function named_arguments(given)
  local fields = {}
  for key, value in G.next, given do
    if not core.to_string(key) then refuse("named argument key given to redis.register_function is not a string") end
    key = G.string.lower(key)
    if not FIELDS[key] then refuse("unknown argument given to redis.register_function") end
    if key == "flags" then
      value = flags_of(value)
    elseif key ~= "callback" then
      value = core.to_string(value) or refuse(key .. " argument given to redis.register_function must be a string")
    elseif type(value) ~= "function" then
      refuse("callback argument given to redis.register_function must be a function")
    end
    fields[key] = value
  end
  if not fields.function_name then refuse("redis.register_function must get a function name argument") end
  if not fields.callback then refuse("redis.register_function must get a callback argument") end
  return fields.function_name, fields.callback, fields.flags, fields.description
end

local function declared(...)
  local count, name, callback = select("#", ...), ...
  if count < 1 or count > 2 then refuse("wrong number of arguments to redis.register_function") end
  if count == 1 then
    if type(name) == "table" then return named_arguments(name) end
    refuse("calling redis.register_function with a single argument is only applicable to Lua table (representing named arguments).")
  end
  name = core.to_string(name) or refuse("first argument to redis.register_function must be a string")
  if type(callback) ~= "function" then refuse("second argument to redis.register_function must be a function") end
  return name, callback
end

local loading = setmetatable({}, { __index = core.missing_global })
for name, value in next, core.redis do
  if type(value) ~= "function" or name == "log" then loading[name] = value end
end

function loading.register_function(...)
  if not callbacks then refuse("redis.register_function can only be called on FUNCTION LOAD command") end
  local name, callback, flags, description = declared(...)
  spend(#name)
  if not find(name, "^[%w_]+$") then
    refuse("Library names can only contain letters, numbers, or underscores(_) and must be at least one character long")
  end
  if callbacks[name] then refuse("Function already exists in the library") end
  callbacks[name] = callback
  local at = #declarations
  declarations[at + 1], declarations[at + 2], declarations[at + 3] = name, flags or "", description or false
end

local WHILE_LOADING, WHILE_RUNNING = core.protect(loading), G.redis

local function end_loading()
  callbacks, declarations, G.redis, G.server = nil, nil, WHILE_RUNNING, WHILE_RUNNING
end

local function load(library)
  core.undo_later(end_loading)
  callbacks, declarations, G.redis, G.server = {}, {}, WHILE_LOADING, WHILE_LOADING
  library()
  local by_name, in_order = callbacks, declarations
  end_loading()
  return by_name, in_order
end

-- ------------------------------------------------------------ entry points
-- Runs a script, or the function `name` of a library.
function core.run_tables(chunk, name, argument_bytes, keys, arguments)
  body_bytes = argument_bytes
  if name then
    body = function()
      local callback = load(chunk)[name] or refuse("Function not found")
      return callback(keys, arguments)
    end
  else
    body, G.KEYS, G.ARGV = chunk, keys, arguments
  end
  return finish(xpcall(counted, failed))
end

-- Like run_tables, but takes the keys and arguments on the stack, which is faster.
function core.run(chunk, name, argument_bytes, count, ...)
  return core.run_tables(chunk, name, argument_bytes, split(count, ...))
end

-- Returns name, flags and description of each function of a library.
function core.examine(library)
  body, body_bytes = function() return (select(2, load(library))) end, 0
  return finish(xpcall(counted, failed))
end
