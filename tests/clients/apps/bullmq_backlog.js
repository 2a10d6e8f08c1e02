// Builds a backlog in BullMQ, or removes it and prints the milliseconds that this took.
// usage: node bullmq_backlog.js fill|drain|retain|clean URL JOBS
const assert = require("node:assert/strict");
const { once } = require("node:events");
const { performance } = require("node:perf_hooks");
const { Queue, Worker } = require("bullmq");
const Redis = require("ioredis");

const [, , step, url] = process.argv;
const jobs = Number(process.argv[4]);
const connection = { url };
const [queue, redis] = [new Queue("backlog", { connection }), new Redis(url)];

// Stores hashes for numbered jobs, and lets `enlist` add each part's IDs. That is several times faster than adding jobs.
async function store(fields, enlist) {
  for (let first = 0; first < jobs; first += 1000) {
    const ids = Array.from({ length: Math.min(1000, jobs - first) }, (_, at) => `old${first + at}`);
    await Promise.all([...ids.map((id) => redis.hset(queue.toKey(id), fields)), enlist(ids)]);
  }
}

const storeCompleted = () =>
  store({ name: "job", finishedOn: 1 }, (ids) => redis.zadd(queue.toKey("completed"), ids.flatMap((id) => [1, id])));

async function timed(work) {
  const start = performance.now();
  await work();
  process.stdout.write(`${performance.now() - start}\n`);
}

const steps = {
  async fill() {
    const model = await queue.add("job", { payload: "v".repeat(100) });
    const fields = await redis.hgetall(queue.toKey(model.id));
    await model.remove();
    await store(fields, (ids) => redis.lpush(queue.toKey("wait"), ids));
  },
  async drain() {
    assert.equal(await queue.getWaitingCount(), jobs);
    await timed(() => queue.drain());
    assert.equal(await queue.getWaitingCount(), 0);
  },
  // A worker gets `removeOnComplete` after the queue has kept all its jobs. The new job has a result of 2 MB.
  async retain() {
    await storeCompleted();
    const [job, result] = [await queue.add("job", {}), "x".repeat(2_000_000)];
    const worker = new Worker(queue.name, async () => result, { connection, removeOnComplete: { count: 1 } });
    await timed(() => once(worker, "completed"));
    await worker.close();
    assert.deepEqual(await queue.getJobCounts("completed", "failed"), { completed: 1, failed: 0 });
    assert.ok((await queue.getJob(job.id)).returnvalue === result);
  },
  async clean() {
    await steps.fill();
    await storeCompleted();
    await timed(async () => assert.equal((await queue.clean(0, 0, "completed")).length, jobs));
    await queue.obliterate();
  },
};

async function main() {
  await steps[step]();
  if (step !== "fill") assert.deepEqual(await redis.keys(queue.toKey("old*")), []);
  await Promise.all([queue.close(), redis.quit()]);
}

main().catch((error) => {
  process.stderr.write(`${error.stack}\n`);
  process.exit(1);
});
