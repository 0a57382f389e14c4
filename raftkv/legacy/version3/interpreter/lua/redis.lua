-- The table `redis`, and libraries of functions.

local core = ...
local G, redis, protect, real = core.G, core.redis, core.protect, core.real
local type, select, error, next, rawget, tostring = type, select, error, next, rawget, tostring
local find, format, gsub, match, sub = string.find, string.format, string.gsub, string.match, string.sub
local host_call, answer = core.host_call, core.answer

local LOG = "\0log" -- no name of a command: what is said to the node's log

redis.REDIS_VERSION, redis.REDIS_VERSION_NUM = "7.0.0", 0x070000
redis.LOG_DEBUG, redis.LOG_VERBOSE, redis.LOG_NOTICE, redis.LOG_WARNING = 0, 1, 2, 3
redis.REPL_NONE, redis.REPL_AOF, redis.REPL_SLAVE, redis.REPL_REPLICA, redis.REPL_ALL = 0, 1, 2, 2, 3

local function wrong(text) error({ err = "ERR " .. text }, 0) end

function redis.sha1hex(...)
  if select("#", ...) ~= 1 then wrong("wrong number of arguments") end
  local text = ...
  if type(text) == "number" then text = format("%.14g", text) end
  if type(text) ~= "string" then text = "" end
  core.grow(#text)
  return core.sha1(text)
end

-- "-CODE text" and "text" become "CODE text"; a single word is a text.
function redis.error_reply(...)
  local text = ...
  if select("#", ...) ~= 1 or type(text) ~= "string" then return { err = "ERR wrong number or type of arguments" } end
  text = gsub(gsub(text, "^-", ""), "[\r\n]+$", "")
  return { err = find(text, " ", 1, true) and text or "ERR " .. text }
end

function redis.status_reply(...)
  local text = ...
  if select("#", ...) ~= 1 or type(text) ~= "string" then return { err = "ERR wrong number or type of arguments" } end
  return { ok = text }
end

function redis.log(level, ...)
  if select("#", ...) == 0 then wrong("redis.log() requires two arguments or more.") end
  if type(level) ~= "number" then wrong("First argument must be a number (log level).") end
  if level < 0 or level > 3 then wrong("Invalid debug level.") end
  local words = {}
  for at = 1, select("#", ...) do
    local one = select(at, ...)
    if type(one) == "string" or type(one) == "number" then words[#words + 1] = tostring(one) end
  end
  answer(host_call(LOG, level, G.table.concat(words, " ")))
end

function redis.setresp(...)
  if select("#", ...) ~= 1 then wrong("redis.setresp() requires one argument.") end
  if ... ~= 2 and ... ~= 3 then wrong("RESP version must be 2 or 3.") end
  core.respond(...)
end

function redis.set_repl(...)
  if select("#", ...) ~= 1 then wrong("redis.set_repl() requires two arguments.") end
  local flags = ...
  if type(flags) ~= "number" then return end
  if flags < 0 or flags > 3 then
    wrong("Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.")
  end
  if flags ~= 3 then wrong("every replica runs a script: none of its writes can be kept from them") end
end

function redis.replicate_commands() return true end
function redis.breakpoint() return false end
function redis.debug() end

function redis.acl_check_cmd(...)
  if select("#", ...) == 0 then wrong("Please specify at least one argument for this redis lib call") end
  local refused = answer(host_call("\0known", ...))
  if refused == false then wrong("Invalid command passed to redis.acl_check_cmd()") end
  return not refused -- in as many instructions as ever: their count decides where a script in the log is stopped
end

local shown = protect(redis)
G.redis = shown

-- ------------------------------------------------------------ libraries
-- A library is run anew for each call of one of its functions, so that nothing it keeps outlives the call.
local FLAGS = { ["no-writes"] = true, ["allow-oom"] = true, ["allow-stale"] = true, ["no-cluster"] = true,
  ["allow-cross-slot-keys"] = true }
local FIELDS = { function_name = true, callback = true, flags = true, description = true }
local registered -- by name, while a library is loaded; what it says of itself in `order`
local order

local function flags_of(flags)
  if type(flags) ~= "table" then
    wrong("flags argument to redis.register_function must be a table representing function flags")
  end
  local found = {}
  for at = 1, #flags do
    if not FLAGS[flags[at]] then wrong("unknown flag given") end
    found[at] = flags[at]
  end
  return found
end

local function declared(...)
  local count, name, callback = select("#", ...), ...
  if count < 1 or count > 2 then wrong("wrong number of arguments to redis.register_function") end
  if count == 2 then
    if type(name) ~= "string" then wrong("first argument to redis.register_function must be a string") end
    if type(callback) ~= "function" then wrong("second argument to redis.register_function must be a function") end
    return name, callback, {}
  end
  if type(name) ~= "table" then
    wrong("calling redis.register_function with a single argument is only applicable to Lua table (representing named arguments).")
  end
  local fields = name
  for field in next, fields do
    if not FIELDS[field] then wrong("unknown argument given to redis.register_function") end
  end
  if fields.function_name ~= nil and type(fields.function_name) ~= "string" then
    wrong("function_name argument given to redis.register_function must be a string")
  end
  if fields.description ~= nil and type(fields.description) ~= "string" then
    wrong("description argument given to redis.register_function must be a string")
  end
  if fields.callback ~= nil and type(fields.callback) ~= "function" then
    wrong("callback argument given to redis.register_function must be a function")
  end
  local flags = fields.flags ~= nil and flags_of(fields.flags) or {}
  if fields.function_name == nil then wrong("redis.register_function must get a function name argument") end
  if fields.callback == nil then wrong("redis.register_function must get a callback argument") end
  return fields.function_name, fields.callback, flags, fields.description
end

local loading = { register_function = function(...)
  local name, callback, flags, description = declared(...)
  if not find(name, "^[%w_]+$") then
    wrong("Library names can only contain letters, numbers, or underscores(_) and must be at least one character long")
  end
  if registered[name] then wrong("Function already exists in the library") end
  registered[name] = callback
  order[#order + 1] = { name, G.table.concat(flags, " "), description }
end }
for name, value in next, redis do
  if type(value) ~= "function" or name == "log" then loading[name] = value end
end
local shown_loading = protect(loading)
setmetatable(loading, { __index = function(_, name)
  error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
end })

local function load(library)
  registered, order = {}, {}
  G.redis, G.KEYS, G.ARGV = shown_loading, nil, nil
  library()
  local found = registered
  registered, G.redis = nil, shown
  return found
end

local function leave(ok, value)
  registered, G.redis = nil, shown
  return core.finish(ok, value)
end

-- Name, flags and description of each function, in their order.
function core.examine(library)
  core.prepare()
  return leave(xpcall(function()
    load(library)
    local row = {}
    for at = 1, #order do
      row[3 * at - 2], row[3 * at - 1], row[3 * at] = order[at][1], order[at][2], order[at][3] or false
    end
    return row
  end, core.failed))
end

function core.run_function(library, name, keys, arguments)
  core.prepare()
  return leave(xpcall(function() return load(library)[name](keys, arguments) end, core.failed))
end

function core.call(library, name, count, ...)
  return core.run_function(library, name, core.split(count, ...))
end
