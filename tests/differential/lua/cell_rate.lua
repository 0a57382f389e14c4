-- call 1 rate 5 10 60 1 1700000000.25
-- call 1 rate 5 10 60 4 1700000000.5
-- call 1 rate 5 10 60 1 1700000001
-- call 1 rate 5 3 0.1 0x2 1700000100
-- call 1 rate 5 0 60 1 1700000200
-- call 1 rate 5 0 60 0 1700000200
-- call 1 rate 5 10 60 many 1700000300
-- call 1 rate 1e3 7 1e18 1 1700000300
-- call 1 rate 5
-- call GET rate
redis.replicate_commands()
local burst, rate, period, cost = ARGV[1], ARGV[2], ARGV[3], tonumber(ARGV[4])
local interval = period / rate
local now = ARGV[5] - 1483228800
local arrival = math.max(tonumber(redis.call("GET", KEYS[1]) or now), now)
local next_arrival = arrival + interval * cost
local slack = now - (next_arrival - interval * burst)
if slack / interval < 0 then return { 0, 0, tostring(-slack), tostring(arrival - now) } end
if next_arrival > now then redis.call("SET", KEYS[1], next_arrival, "EX", 1000 + math.ceil(next_arrival - now)) end
return { cost, slack / interval, tostring(-1), string.format("%.3f", next_arrival - now) }
