// Answers each line of input, a key, with its value. usage: node caching.js LIBRARY PORT
const readline = require("node:readline");

async function main(library, port) {
  const { createClient } = require(library);
  const client = await createClient({ url: `redis://127.0.0.1:${port}`, RESP: 3, clientSideCache: {} }).connect();
  for await (const key of readline.createInterface({ input: process.stdin })) {
    process.stdout.write(`${await client.get(key).catch(() => "error")}\n`);
  }
  client.destroy();
}

main(...process.argv.slice(2));
