-- The host returns the whole price of a command ahead of its reply, so it keeps no charge from one call to the next.

local native = core.native

local function raised(steps, value, kind, ...)
  spend(steps)
  if kind == nil then return value end
  if kind == ROW then return { ... } end
  if kind == OK then return { ok = value } end
  local reply, failed = answer(value, kind, ...)
  if failed then error(reply, 0) end
  return reply
end

local function returned(steps, ...)
  spend(steps)
  return (answer(...))
end

function redis.call(...) return raised((select("#", ...) > WORDS_MAX and call_long or native.call)(...)) end

function redis.pcall(...) return returned((select("#", ...) > WORDS_MAX and call_long or native.call)(...)) end

-- An error can strike between sending values and the call that uses them, because the step hook needs room on the C
-- stack. Such values must not become part of a later command or reply.
local send = core.send

function core.send(list, count)
  core.has_sent = true
  host.drop_taken()
  send(list, count)
end
