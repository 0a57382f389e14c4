// node-redis. ../driving.py says what it is asked.
const assert = require("node:assert/strict");
const { createInterface } = require("node:readline");
const { createClient } = require("redis");

const client = createClient({ url: `redis://127.0.0.1:${process.env.PORTS}` });

const verbs = {
  put: async (number) => (await client.set(`square:${number}`, number ** 2)).toLowerCase(),
  get: async (number) => (await client.get(`square:${number}`)) ?? "",
  tour: async (number) => {
    const [counter, list] = [`counter:${number}`, `list:${number}`];
    assert.equal(await client.incr(counter), 1);
    assert.equal(await client.expire(counter, 60), true);
    assert.deepEqual(await client.multi().rPush(list, "a").rPush(list, "b").exec(), [1, 2]);
    assert.equal(await client.eval("return redis.call('LPOP', KEYS[1])", { keys: [list] }), "a");
    assert.deepEqual(await client.blPop(list, 1), { key: list, element: "b" });
    return "ok";
  },
};

client.connect().then(async () => {
  for await (const line of createInterface({ input: process.stdin })) {
    const [verb, number] = line.split(" ");
    console.log(await verbs[verb](Number(number)).catch((error) => `error ${JSON.stringify(error.message)}`));
  }
  await client.quit();
});
