// One zone's libraries for `haystack-bench zones`. It answers each line of input with "RATE OPERATIONS ERRORS", where the
// operations include those of the warm-up. A line has the server's address, and then one of:
//
//   fill JOBS
//   work CONCURRENCY MILLISECONDS REPLICAS
//   transact CALLERS MILLISECONDS
const { performance } = require("node:perf_hooks");
const { createInterface } = require("node:readline");
const { clearTimeout, setImmediate, setTimeout } = require("node:timers");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");
const Redis = require("ioredis");

const BULK = 500;
const TIMEOUT_MS = 120_000;
const job = { name: "job", data: { payload: "v".repeat(100) } };
let operations = 0;
let errors = 0;

function fail(error) {
  if (errors++ === 0) process.stderr.write(`${error.message}\n`);
}

// The operations per second after a warm-up, for this long or until `ended` resolves.
async function measure(milliseconds, ended) {
  await Promise.race([sleep(milliseconds / 8), ended]);
  const [before, start] = [operations, performance.now()];
  await Promise.race([sleep(milliseconds), ended]);
  return (1000 * (operations - before)) / (performance.now() - start);
}

// BullMQ cannot send WAIT. This sends each batch of its scripts with one WAIT, and holds their replies until that returns.
function awaitReplicas(connection, replicas) {
  const send = connection.sendCommand.bind(connection);
  let held = [];
  let isBusy = false;
  async function flush() {
    if (isBusy || held.length === 0) return;
    const batch = held;
    held = [];
    isBusy = true;
    // The caller gets a script's error once its reply is released.
    for (const { command } of batch) send(command).catch(() => {});
    await send(new Redis.Command("wait", [replicas, 0])).catch(fail);
    isBusy = false;
    for (const { release } of batch) release();
    setImmediate(flush);
  }
  connection.sendCommand = async (command, stream) => {
    if (!command.name.startsWith("eval")) return send(command, stream);
    await new Promise((release) => {
      held.push({ command, release });
      setImmediate(flush);
    });
    return command.promise;
  };
}

async function fill(url, jobs) {
  const queue = new Queue("mail", { connection: { url } }).on("error", fail);
  for (let left = jobs - (await queue.getWaitingCount()); left > 0; left -= BULK) {
    await queue.addBulk(Array(Math.min(left, BULK)).fill(job));
  }
  await queue.close();
  return 0;
}

async function work(url, concurrency, milliseconds, replicas) {
  const connection = new Redis(url, { maxRetriesPerRequest: null }).on("error", fail);
  if (replicas > 0) awaitReplicas(connection, replicas);
  const worker = new Worker("mail", async () => 1, { connection, concurrency }).on("error", fail);
  const drained = new Promise((resolve) => worker.on("drained", resolve));
  // A worker fetches its first jobs one by one, which is not measured.
  const warm = new Promise((resolve) => worker.on("completed", () => ++operations === concurrency && resolve()));
  await Promise.race([warm, drained]);
  const rate = await measure(milliseconds, drained);
  await worker.close();
  await connection.quit();
  return rate;
}

// Each caller counts in a key of its own, as a rate limiter does.
async function transact(url, callers, milliseconds) {
  const connection = new Redis(url).on("error", fail);
  let isRunning = true;
  async function call(key) {
    while (isRunning) {
      const replies = await connection.multi().incr(key).pexpire(key, 60_000).exec();
      const [error] = replies.find(([error]) => error) ?? [];
      if (error) fail(error);
      else operations++;
    }
  }
  const ended = Promise.all(Array.from({ length: callers }, (_, caller) => call(`limit:${caller}`).catch(fail)));
  const rate = await measure(milliseconds, ended);
  isRunning = false;
  await ended;
  await connection.quit();
  return rate;
}

createInterface({ input: process.stdin }).on("line", async (line) => {
  const [address, action, ...words] = line.split(" ");
  const numbers = words.map(Number);
  const [, milliseconds = 0] = numbers;
  const timeout = setTimeout(() => {
    throw new Error(`timed out: ${line}`);
  }, TIMEOUT_MS + 2 * milliseconds);
  const rate = await { fill, work, transact }[action](`redis://${address}`, ...numbers);
  clearTimeout(timeout);
  process.stdout.write(`${rate} ${operations} ${errors}\n`);
  operations = 0;
  errors = 0;
});
