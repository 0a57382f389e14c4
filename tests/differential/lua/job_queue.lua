-- call 2 q:wait q:id add {"name":"mail","data":{"to":"a/b@c","n":1.5,"tags":[],"none":null},"opts":{"priority":3,"attempts":2}} 1700000000123
-- call 2 q:wait q:id add {"name":"résumé\u0000\ud83d\ude00","data":[1e15,123456789012345678,-0.0,1e-7],"opts":{"delay":5000}} 1700000000124
-- call 2 q:wait q:id add {"name":"plain","data":"","opts":{}} 1700000000125
-- call 2 q:wait q:id add {"name":"broken" 1700000000126
-- call 2 q:wait q:id add {"name":"no-options"} 1700000000126
-- call ZRANGE q:wait 0 -1 WITHSCORES
-- call 2 q:wait q:id take worker 1700000000200
-- call 2 q:wait q:id take worker 1700000000201
-- call 2 q:wait q:id take worker 1700000009000
-- call 2 q:wait q:id take worker 1700000009001
-- call 2 q:wait q:id bulk 12000 1700000009002
-- call 2 q:wait q:id drain 7000 1700000009003
-- call 2 q:wait q:id bulk 9000 1700000009004
-- call 2 q:wait q:id drain 9000 1700000009005
-- call XRANGE q:events - +
local rcall, now = redis.call, tonumber(ARGV[3])

local function batches(count, size)
  local done = 0
  return function()
    local from = done * size + 1
    done = done + 1
    if from <= count then return from, math.min(from + size - 1, count) end
  end
end

local function emit(...) rcall("XADD", "q:events", "MAXLEN", 100, ARGV[3] .. "-*", "event", ...) end

local actions = {}

function actions.add(text)
  local job = cjson.decode(text)
  local id = rcall("INCR", KEYS[2])
  local score = (now + (job.opts.delay or 0)) * 0x1000 + bit.band(id, 0xfff) - (job.opts.priority or 0) * 0x100000000
  rcall("HMSET", "q:" .. id, "name", job.name, "data", cjson.encode(job.data), "opts", cmsgpack.pack(job.opts))
  rcall("ZADD", KEYS[1], score, id)
  emit("added", "id", id, "score", score, "text", score .. "")
  return id .. ""
end

function actions.take(token)
  local id = rcall("ZRANGEBYSCORE", KEYS[1], 0, (now + 1) * 0x1000 - 1, "LIMIT", 0, 1)[1]
  if not id then return { 0, false, rcall("ZCARD", KEYS[1]) } end
  rcall("ZREM", KEYS[1], id)
  local locked = rcall("SET", "q:" .. id .. ":lock", token, "NX")
  local fields = rcall("HMGET", "q:" .. id, "name", "data", "missing", "opts")
  emit("active", "id", id)
  return { locked, fields, cjson.encode(cmsgpack.unpack(fields[4])) }
end

function actions.bulk(count)
  local words = {}
  for id = 1, count do
    table.insert(words, id / 7)
    table.insert(words, string.format("%05d", id))
  end
  for from, to in batches(#words, 7000) do rcall("ZADD", KEYS[1], unpack(words, from, to)) end
  return rcall("ZRANGE", KEYS[1], -2, -1, "WITHSCORES")
end

function actions.drain(size)
  local ids, pending, removed = rcall("ZRANGE", KEYS[1], 0, -1), {}, 0
  for _, id in ipairs(ids) do pending[id] = true end
  for from, to in batches(#ids, tonumber(size)) do
    removed = removed + rcall("ZREM", KEYS[1], unpack(ids, from, to))
    for at = from, to do pending[ids[at]] = nil end
  end
  return { removed, next(pending) == nil }
end

return actions[ARGV[1]](ARGV[2])
