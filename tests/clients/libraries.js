// Node.js libraries. usage: node libraries.js PORT PORT PORT CLUSTER_PORT
const assert = require("node:assert/strict");
const { test } = require("node:test");
const { RateLimiterRedis, RateLimiterRes } = require("rate-limiter-flexible");
const Redlock = require("redlock");

const host = "127.0.0.1";
const ports = process.argv.slice(2).map(Number);
const clusterPort = ports.pop();
const keys = (prefix) => Array.from({ length: 50 }, (_, number) => `${prefix}:${number}`).sort();

async function nodeRedis(t, port, library = "redis") {
  const client = await require(library).createClient({ url: `redis://${host}:${port}` }).connect();
  t.after(() => client.destroy());
  return client;
}

function ioredis(t, port, library = "ioredis") {
  const Redis = require(library);
  const client = new Redis(port, host);
  t.after(() => client.disconnect());
  return client;
}

for (const library of ["redis", "redis5"]) {
  const { createCluster, WatchError } = require(library);

  test(library, async (t) => {
    const [client, other] = [await nodeRedis(t, ports[0], library), await nodeRedis(t, ports[1], library)];
    await Promise.all(keys(library).map((key) => client.set(key, key)));
    assert.deepEqual(await other.mGet(keys(library)), keys(library));
    const found = new Set();
    for await (const page of other.scanIterator({ MATCH: `${library}:*` })) page.forEach((key) => found.add(key));
    assert.deepEqual([...found].sort(), keys(library));
    assert.deepEqual(await client.multi().set("a", "1").incr("a").get("b").exec(), ["OK", 2, null]);
    await client.watch("a");
    await other.incr("a");
    await assert.rejects(client.multi().set("a", "lost").exec(), WatchError);
    assert.equal(await client.get("a"), "3");
  });

  test(`${library} cluster`, async (t) => {
    const client = await createCluster({ rootNodes: [{ url: `redis://${host}:${clusterPort}` }] }).connect();
    t.after(() => client.destroy());
    await Promise.all(keys(`slots:${library}`).map((key) => client.set(key, key)));
    assert.deepEqual(await (await nodeRedis(t, ports[0])).mGet(keys(`slots:${library}`)), keys(`slots:${library}`));
  });
}

for (const library of ["ioredis", "ioredis5"]) {
  const { Cluster } = require(library);

  test(library, async (t) => {
    const client = ioredis(t, ports[0], library);
    assert.deepEqual(await client.pipeline().set("c", 1).incr("c").exec(), [[null, "OK"], [null, 2]]);
    assert.deepEqual(await client.multi().incr("c").get("absent").exec(), [[null, 3], [null, null]]);
    client.defineCommand("move", { numberOfKeys: 2, lua: "return redis.call('set', KEYS[2], redis.call('getdel', KEYS[1]))" });
    await client.move("c", "d");
    assert.deepEqual(await ioredis(t, ports[1]).mget("c", "d"), [null, "3"]);
  });

  test(`${library} cluster`, async (t) => {
    const client = new Cluster([{ host, port: clusterPort }]);
    t.after(() => client.disconnect());
    await Promise.all(keys(library).map((key) => client.set(key, key)));
    assert.deepEqual(await Promise.all(keys(library).map((key) => client.get(key))), keys(library));
    const lists = await Promise.all(client.nodes("master").map((node) => node.keys(`${library}:*`)));
    assert.equal(lists.length, 3);
    assert.deepEqual(lists.flat().sort(), keys(library));
  });
}

test("redlock", async (t) => {
  const clients = ports.map((port) => ioredis(t, port));
  const held = await new Redlock([clients[0]]).lock(["x", "y"], 60_000);
  await assert.rejects(new Redlock([clients[1]]).lock(["y", "z"], 60_000), Redlock.LockError);
  assert.equal(await clients[2].exists("x", "y", "z"), 2);
  await held.extend(120_000);
  assert.ok((await clients[2].ttl("x")) > 60);
  await held.unlock();
  const contend = async (client, number) => {
    const lock = await new Redlock([client]).lock(["x", `own:${number}`], 60_000);
    await client.set("guarded", Number(await client.get("guarded")) + 1);
    await lock.unlock();
  };
  await Promise.all([...clients, ...clients].map(contend));
  assert.equal(await clients[0].get("guarded"), "6");
});

test("rate-limiter-flexible", async (t) => {
  const limiters = ports.map((port) => new RateLimiterRedis({ storeClient: ioredis(t, port), points: 10, duration: 100 }));
  const results = await Promise.allSettled(Array.from({ length: 24 }, (_, n) => limiters[n % 3].consume("alice")));
  assert.equal(results.filter(({ reason }) => reason instanceof RateLimiterRes).length, 14);
  assert.equal((await limiters[0].get("alice")).consumedPoints, 24);
  assert.ok(await limiters[1].delete("alice"));
  assert.equal((await limiters[2].consume("alice")).remainingPoints, 9);
});

test("connect-redis", async (t) => {
  const client = await nodeRedis(t, ports[0]);
  // connect-redis is an ES module, and import() does not search NODE_PATH.
  const { RedisStore } = await import(`${process.env.NODE_PATH}/connect-redis/dist/connect-redis.js`);
  const store = new RedisStore({ client });
  for (const user of ["alice", "bob", "carol"]) await store.set(user, { cookie: {}, user });
  await store.touch("alice", { cookie: { expires: new Date(Date.now() + 100_000) } });
  const ttl = await client.ttl("sess:alice");
  assert.ok(ttl > 0 && ttl <= 100);
  await store.destroy("bob");
  assert.deepEqual((await store.all()).map(({ user }) => user).sort(), ["alice", "carol"]);
  await store.clear();
  assert.equal(await store.length(), 0);
});
