# redis-rb. ../driving.py says what it is asked.
require "redis"

nodes = ENV.fetch("PORTS").split(",").map { |port| { host: "127.0.0.1", port: port.to_i } }
client = case ENV.fetch("DOOR")
         when "sentinel" then Redis.new(url: "redis://raftkv", sentinels: nodes, role: :master)
         when "cluster" then Redis.new(cluster: nodes)
         else Redis.new(nodes.first)
         end

def tour(client, key)
  seen = [
    client.multi { |transaction| %w[a b].each { |one| transaction.rpush(key, one) } },
    client.eval("return redis.call('LPOP', KEYS[1])", keys: [key]),
    client.blpop(key, timeout: 1)
  ]
  seen == [[1, 2], "a", [key, "b"]] ? "ok" : seen.inspect
end

$stdout.sync = true
$stdin.each_line do |line|
  verb, number = line.split
  case verb
  when "put" then puts client.set("square:#{number}", number.to_i**2).downcase
  when "get" then puts client.get("square:#{number}")
  else puts tour(client, "list:#{number}")
  end
rescue Redis::BaseError => e
  puts "error #{e.class}: #{e.message}"
end
