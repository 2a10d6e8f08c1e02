// Two socket.io servers whose Redis adapters use different daemons. usage: node socket_io_test.js URL URL
const assert = require("node:assert/strict");
const { once } = require("node:events");
const { createServer } = require("node:http");
const { test } = require("node:test");
const { setTimeout } = require("node:timers/promises");
const { createAdapter } = require("@socket.io/redis-adapter");
const Redis = require("ioredis");
const { createClient } = require("redis");
const { Server } = require("socket.io");
const { io } = require("socket.io-client");

const libraries = { ioredis: (url) => new Redis(url), "node-redis": (url) => createClient({ url }).connect() };

async function serve(t, connect, url) {
  const [publisher, subscriber] = [await connect(url), await connect(url)];
  const http = createServer().listen(0, "127.0.0.1");
  const server = new Server(http, { adapter: createAdapter(publisher, subscriber) });
  server.on("connection", (socket) => socket.join(socket.handshake.auth.room));
  // The reply to PING follows those to the adapter's subscriptions.
  await Promise.all([once(http, "listening"), subscriber.ping()]);
  t.after(async () => {
    await server.close();
    await subscriber.ping();
    await Promise.all([publisher.quit(), subscriber.quit()]);
  });
  return server;
}

async function join(t, server, room) {
  const client = io(`http://127.0.0.1:${server.httpServer.address().port}`, { auth: { room }, transports: ["websocket"] });
  t.after(() => client.close());
  client.received = [];
  client.on("message", (text) => client.received.push(text));
  await once(client, "connect");
  return client;
}

for (const [library, connect] of Object.entries(libraries)) {
  test(`rooms span both servers with ${library}`, async (t) => {
    const [near, far] = await Promise.all(process.argv.slice(2).map((url) => serve(t, connect, url)));
    const clients = await Promise.all([join(t, near, "red"), join(t, far, "red"), join(t, far, "blue")]);
    // A daemon learns of another daemon's subscribers one commit later.
    for (const { sockets } of [near, far]) while ((await sockets.adapter.serverCount()) !== 2) await setTimeout(10);
    const ids = (sockets) => sockets.map(({ id }) => id).sort();
    assert.deepEqual(ids(await near.fetchSockets()), ids(clients));
    assert.deepEqual(ids(await far.in("red").fetchSockets()), ids(clients.slice(0, 2)));

    const texts = Array.from({ length: 20 }, (_, number) => `red ${number}`);
    for (const text of texts) near.to("red").emit("message", text);
    near.in("blue").socketsJoin("green");
    near.to("green").emit("message", "green");
    // Messages keep their order, so this one arrives last.
    near.emit("end");
    await Promise.all(clients.map((client) => once(client, "end")));
    assert.deepEqual(clients.map(({ received }) => received), [texts, texts, ["green"]]);
  });
}
