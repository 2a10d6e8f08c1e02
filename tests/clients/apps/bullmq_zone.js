// One zone's BullMQ for `haystack-bench zones`. It answers each line of input with "JOBS_PER_SECOND ERRORS".
// The lines are "fill ADDRESS JOBS" and "work ADDRESS CONCURRENCY MILLISECONDS".
const { performance } = require("node:perf_hooks");
const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");

const BULK = 500;
const TIMEOUT_MS = 120_000;
const job = { name: "job", data: { payload: "v".repeat(100) } };
let errors = 0;

function fail(error) {
  if (errors++ === 0) process.stderr.write(`${error.message}\n`);
}

async function fill(connection, jobs) {
  const queue = new Queue("mail", { connection }).on("error", fail);
  for (let left = jobs - (await queue.getWaitingCount()); left > 0; left -= BULK) {
    await queue.addBulk(Array(Math.min(left, BULK)).fill(job));
  }
  await queue.close();
  return 0;
}

async function work(connection, concurrency, milliseconds) {
  const worker = new Worker("mail", async () => 1, { connection, concurrency }).on("error", fail);
  const drained = new Promise((resolve) => worker.on("drained", resolve));
  let completed = 0;
  // A worker fetches its first jobs one by one, which is not measured.
  const warm = new Promise((resolve) => worker.on("completed", () => ++completed === concurrency && resolve()));
  await Promise.race([warm.then(() => sleep(milliseconds / 8)), drained]);
  const [before, start] = [completed, performance.now()];
  await Promise.race([sleep(milliseconds), drained]);
  const rate = (1000 * (completed - before)) / (performance.now() - start);
  await worker.close();
  return rate;
}

createInterface({ input: process.stdin }).on("line", async (line) => {
  const [action, address, ...numbers] = line.split(" ");
  const [count, milliseconds = 0] = numbers.map(Number);
  const timeout = sleep(TIMEOUT_MS + 2 * milliseconds).then(() => Promise.reject(new Error(`timed out: ${line}`)));
  const rate = await Promise.race([{ fill, work }[action]({ url: `redis://${address}` }, count, milliseconds), timeout]);
  process.stdout.write(`${rate} ${errors}\n`);
  errors = 0;
});
