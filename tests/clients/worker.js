// Runs the operations of workers.py. usage: node worker.js ioredis|node-redis standalone|cluster PORT
const { createInterface } = require("node:readline");

const host = "127.0.0.1";
const [library, mode] = process.argv.slice(2);
const port = Number(process.argv[4]);

async function connect() {
  if (library === "ioredis") {
    const Redis = require("ioredis");
    return mode === "cluster" ? new Redis.Cluster([{ host, port }]) : new Redis(port, host);
  }
  const { createClient, createCluster } = require("redis");
  const node = { url: `redis://${host}:${port}` };
  const client = mode === "cluster" ? createCluster({ rootNodes: [node] }) : createClient(node);
  await client.connect();
  return client;
}

async function main() {
  const client = await connect();
  // Only the cluster client of ioredis supports the operations that use this.
  const onPrimaries = async (call) => (await Promise.all(client.nodes("master").map(call))).flat(2);
  const operations = {
    get: (key) => client.get(key),
    incr: (key) => client.incr(key),
    multi: (key) => client.multi().incr(key).expire(key, 1000).exec(),
    pipeline: (key) => Promise.all([client.incr(key), client.get(key)]),
    watch: (key) => client.watch(key),
    scan: (match) => onPrimaries((node) => node.scanStream({ match }).toArray()),
    keys: (pattern) => onPrimaries((node) => node.keys(pattern)),
    dbsize: () => onPrimaries((node) => node.dbsize()),
    flushall: () => onPrimaries((node) => node.flushall()),
  };
  for await (const line of createInterface({ input: process.stdin })) {
    const [operation, key] = line.split(" ");
    const outcome = await operations[operation](key).then(
      (result) => ({ result }),
      (error) => ({ error: error.message }),
    );
    process.stdout.write(`${JSON.stringify(outcome)}\n`);
  }
  process.exit();
}

main();
