-- The table `redis`, also known as `server`.

local core = ...
local G, host, spend, to_string = core.G, core.host, core.spend, core.to_string
local type, select, error, unpack, tonumber = type, select, error, unpack, tonumber
local find, match = string.find, string.match
local host_call = host.call

local COMMAND = 650 -- steps that every command costs; the host charges for the rest
local WORDS_MAX = 1000 -- a call into the host needs room on a stack of 8000 values

-- ------------------------------------------------------------ commands
-- The host returns a plain value, or a value and a type tag (values.py uses the same numbers).
local OK, ERROR, ROW, ENDED = 1, 2, 3, 4 -- and CHARGE: steps, kind, the size of the reply, then the reply

local function answer(value, kind, ...)
  if kind == nil then return value end
  if kind == OK then return { ok = value } end
  if kind == ROW then return { ... } end
  if kind == ERROR then return { err = value }, true end
  if kind == ENDED then core.halt(value) end
  spend(value)
  if ... > core.LONG then core.reserve(0, 0) end
  return answer(select(2, ...))
end
core.answer = answer

-- Passes the items of a list to the host, ahead of the call that uses them.
function core.send(list, count)
  for at = 1, count, WORDS_MAX do host.take(unpack(list, at, at + WORDS_MAX <= count and at + WORDS_MAX - 1 or count)) end
end

local function call_long(...)
  core.send({ ... }, select("#", ...))
  return host.call_taken()
end

local redis = {}

function redis.call(...)
  spend(COMMAND)
  local reply, failed = answer((select("#", ...) > WORDS_MAX and call_long or host_call)(...))
  if failed then error(reply, 0) end
  return reply
end

function redis.pcall(...)
  spend(COMMAND)
  return (answer((select("#", ...) > WORDS_MAX and call_long or host_call)(...)))
end

-- ------------------------------------------------------------ helpers
redis.REDIS_VERSION, redis.REDIS_VERSION_NUM = "7.0.0", 0x070000
redis.LOG_DEBUG, redis.LOG_VERBOSE, redis.LOG_NOTICE, redis.LOG_WARNING = 0, 1, 2, 3
redis.REPL_NONE, redis.REPL_AOF, redis.REPL_SLAVE, redis.REPL_REPLICA, redis.REPL_ALL = 0, 1, 2, 2, 3

local function refuse(text) error({ err = "ERR " .. text }, 0) end

function redis.sha1hex(...)
  if select("#", ...) ~= 1 then refuse("wrong number of arguments") end
  local text = to_string((...)) or ""
  spend(100 + #text / 4)
  return (host.sha1(text))
end

-- "-CODE text" and "CODE text" keep their code; a single word gets ERR.
function redis.error_reply(...)
  local text = ...
  if select("#", ...) ~= 1 or type(text) ~= "string" then return { err = "ERR wrong number or type of arguments" } end
  core.build(#text * 2)
  local code, rest = match(text, "^%-?([^ %z]*) (%Z*)")
  if not code then code, rest = "ERR", match(text, "^%-?(%Z*)") end
  local first = find(rest, "[^\r\n]")
  return { err = code .. " " .. (first and match(rest, "^.*[^\r\n]", first) or "") }
end

function redis.status_reply(...)
  local text = ...
  if select("#", ...) ~= 1 or type(text) ~= "string" then return { err = "ERR wrong number or type of arguments" } end
  return { ok = text }
end

function redis.log(...)
  local count, values, words = select("#", ...), { ... }, {}
  if count < 2 then refuse("redis.log() requires two arguments or more.") end
  local level = core.to_int(values[1]) or refuse("First argument must be a number (log level).")
  if level < 0 or level > 3 or not (tonumber(values[1]) < 4 and tonumber(values[1]) > -1) then
    refuse("Invalid debug level.")
  end
  for at = 2, count do words[#words + 1] = to_string(values[at]) end
  local text = G.table.concat(words, " ")
  spend(5000 + #text * 4)
  answer(host.log(level, text))
end

local function forget_resp() core.resp = 2 end
forget_resp()

function redis.setresp(...)
  if select("#", ...) ~= 1 then refuse("redis.setresp() requires one argument.") end
  local version = core.to_int((...))
  if version ~= 2 and version ~= 3 then refuse("RESP version must be 2 or 3.") end
  if version == core.resp then return end
  spend(100)
  core.undo_later(forget_resp)
  core.resp = version
  host.set_resp(version)
end

function redis.set_repl(...)
  if select("#", ...) ~= 1 then refuse("redis.set_repl() requires two arguments.") end
  local flags = core.to_int((...))
  if not flags then return end
  if flags < 0 or flags > 3 then
    refuse("Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.")
  end
  if flags ~= 3 then refuse("every replica runs the script, so only redis.REPL_ALL is possible") end
end

function redis.replicate_commands() return true end
function redis.breakpoint() return false end
function redis.debug() end

function redis.acl_check_cmd(...)
  spend(2 * COMMAND)
  core.send({ ... }, select("#", ...))
  local allowed, failed = answer(host.may_taken())
  if failed then error(allowed, 0) end
  return allowed
end

core.redis, core.refuse = redis, refuse
G.redis = core.protect(redis)
G.server = G.redis
