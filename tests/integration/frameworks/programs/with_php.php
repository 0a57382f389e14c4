<?php
// phpredis. ../driving.py says what it is asked.

function connect()
{
    $ports = explode(',', getenv('PORTS'));
    if (getenv('DOOR') === 'cluster') {
        return new RedisCluster(null, array_map(fn ($port) => "127.0.0.1:$port", $ports), 2, 10);
    }
    $client = new Redis();
    $client->connect('127.0.0.1', (int) $ports[0]);
    return $client;
}

function tour($client, $key)
{
    $seen = [
        $client->multi()->rPush($key, 'a')->rPush($key, 'b')->exec(),
        $client->eval("return redis.call('LPOP', KEYS[1])", [$key], 1),
        $client->blPop([$key], 1),
    ];
    return $seen === [[1, 2], 'a', [$key, 'b']] ? 'ok' : json_encode($seen);
}

while (fscanf(STDIN, '%s %d', $verb, $number) === 2) {
    try {
        $client ??= connect();
        echo match ($verb) {
            'put' => $client->set("square:$number", $number ** 2) ? 'ok' : "error false: {$client->getLastError()}",
            'get' => $client->get("square:$number"),
            'tour' => tour($client, "list:$number"),
        }, "\n";
    } catch (RedisException | RedisClusterException $error) {
        echo 'error ', $error::class, ": {$error->getMessage()}\n";
        if ($error instanceof RedisClusterException) {
            $client = null;  // it never finds the successor of the only master that it knows
        }
    }
}
