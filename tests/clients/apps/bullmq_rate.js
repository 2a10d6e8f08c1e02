// Prints how many jobs BullMQ enqueues and processes per second. usage: node bullmq_rate.js URL JOBS CONCURRENCY
const { randomUUID } = require("node:crypto");
const { performance } = require("node:perf_hooks");
const { Queue, Worker } = require("bullmq");

const connection = { url: process.argv[2] };
const [total, concurrency] = process.argv.slice(3).map(Number);
const payload = "v".repeat(100);

function fail(error) {
  process.stderr.write(`${error.stack}\n`);
  process.exit(1);
}

async function rate(jobs, work) {
  const start = performance.now();
  await work();
  return (1000 * jobs) / (performance.now() - start);
}

async function measure(jobs) {
  const queue = new Queue(`bench-${randomUUID().slice(0, 8)}`, { connection }).on("error", fail);
  const worker = new Worker(queue.name, async () => 1, { connection, concurrency, autorun: false }).on("error", fail);
  await Promise.all([queue.waitUntilReady(), worker.waitUntilReady()]);
  let [added, completed] = [0, 0];
  const produce = async () => {
    while (added++ < jobs) await queue.add("job", { payload });
  };
  const consume = (resolve) => worker.on("completed", () => ++completed === jobs && resolve()).run();
  const rates = [
    await rate(jobs, () => Promise.all(Array.from({ length: concurrency }, produce))),
    await rate(jobs, () => new Promise(consume)),
  ];
  await Promise.all([queue.close(), worker.close()]);
  return rates;
}

async function main() {
  // The first, shorter round warms up the JIT compiler and the server's script cache.
  await measure(Math.ceil(total / 10));
  const [enqueued, processed] = await measure(total);
  process.stdout.write(`enqueued/s ${enqueued.toFixed(1)} processed/s ${processed.toFixed(1)}\n`);
}

main().catch(fail);
