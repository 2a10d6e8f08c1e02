// BullMQ, with producers, workers and event listeners on different daemons. usage: node bullmq_test.js URL URL URL
const assert = require("node:assert/strict");
const { test } = require("node:test");
const { FlowProducer, Queue, QueueEvents, Worker } = require("bullmq");
const Redis = require("ioredis");

const [producer, consumer, listener] = process.argv.slice(2).map((url) => ({ connection: { url } }));
const range = (length) => Array.from({ length }, (_, number) => number);
const bulk = (length) => range(length).map((number) => ({ name: "job", data: { number } }));

// Opens a queue for one test. The test fails if any of its objects reports an error.
function open(t, name) {
  const [objects, errors] = [[], []];
  const own = (object) => objects.push(object) && object.on("error", (error) => errors.push(error));
  t.after(async () => {
    await Promise.all(objects.map((object) => object.close()));
    assert.deepEqual(errors, []);
  });
  // Nothing tells when the listener's first read has arrived, so the listener starts at the stream's beginning.
  const events = own(new QueueEvents(name, { ...listener, lastEventId: "0" }));
  const collect = (event, count) => {
    const seen = [];
    return new Promise((resolve) => events.on(event, (details) => seen.push(details) === count && resolve(seen)));
  };
  return {
    own,
    events,
    collect,
    queue: own(new Queue(name, producer)),
    results: async (count) => (await collect("completed", count)).map(({ returnvalue }) => returnvalue),
    work: (processor, options) => own(new Worker(name, processor, { ...consumer, ...options })),
  };
}

test("competing workers run each job of a bulk once", async (t) => {
  const { queue, results, work } = open(t, "bulk");
  const completed = results(40);
  for (const daemon of [consumer, listener]) work(async (job) => job.data.number, { ...daemon, concurrency: 4 });
  await queue.addBulk(bulk(40));
  assert.deepEqual((await completed).sort((a, b) => a - b), range(40));
  assert.deepEqual(await queue.getJobCounts("completed", "active"), { completed: 40, active: 0 });
});

test("getWorkers lists the workers of all daemons", async (t) => {
  const { queue, work } = open(t, "workers");
  const workers = [producer, consumer, listener].map((daemon, at) => work(async () => {}, { ...daemon, name: `w${at}` }));
  await Promise.all(workers.map((worker) => worker.waitUntilReady()));
  const names = (await queue.getWorkers()).map(({ rawname }) => rawname.split(":").at(-1));
  assert.deepEqual(names.sort(), ["w0", "w1", "w2"]);
});

test("jobs run in the order of their priorities", async (t) => {
  const { queue, results, work } = open(t, "priority");
  for (const priority of [3, 1, 2]) await queue.add("job", {}, { priority });
  work(async (job) => job.opts.priority);
  assert.deepEqual(await results(3), [1, 2, 3]);
});

test("a delayed job waits, and reports its progress", async (t) => {
  const { queue, events, collect, work } = open(t, "delayed");
  const progress = collect("progress", 1);
  work((job) => job.updateProgress(50).then(Date.now));
  const job = await queue.add("job", {}, { delay: 500 });
  assert.ok((await job.waitUntilFinished(events)) >= job.timestamp + 500);
  assert.deepEqual(await progress, [{ jobId: job.id, data: 50 }]);
});

test("a job is retried until its attempts run out", async (t) => {
  const { queue, events, work } = open(t, "retries");
  work(async ({ attemptsMade }) => (attemptsMade < 2 ? Promise.reject(new Error("too early")) : attemptsMade));
  const outcome = async (attempts) => (await queue.add("job", {}, { attempts, backoff: 50 })).waitUntilFinished(events);
  assert.equal(await outcome(3), 2);
  await assert.rejects(outcome(2), /too early/);
  assert.deepEqual((await queue.getFailed()).map((job) => job.attemptsMade), [2]);
});

test("the parent of a flow gets its children's results", async (t) => {
  const [parents, parts] = [open(t, "parents"), open(t, "parts")];
  parts.work(async (job) => job.data.number + 1);
  parents.work(async (job) => Object.values(await job.getChildrenValues()).sort());
  const children = bulk(3).map((job) => ({ ...job, queueName: "parts" }));
  const { job } = await parents.own(new FlowProducer(producer)).add({ name: "job", queueName: "parents", children });
  assert.deepEqual(await job.waitUntilFinished(parents.events), [1, 2, 3]);
});

test("a job whose result is refused does not complete without it", async (t) => {
  const { queue, work } = open(t, "oversized");
  const job = await queue.add("job", {});
  const worker = work(null);
  const active = await worker.getNextJob("token");
  await assert.rejects(active.moveToCompleted("x".repeat(17 << 20), "token"), /value_limit/);
  assert.equal(await job.getState(), "active");
  await active.moveToFailed(new Error("too large"), "token");
  assert.equal(await job.getState(), "failed");
});

test("a rate limit delays jobs", async (t) => {
  const { queue, results, work } = open(t, "limited");
  await queue.addBulk(bulk(5));
  const start = Date.now();
  work(async () => Date.now(), { limiter: { max: 2, duration: 500 } });
  assert.ok((await results(5)).at(-1) >= start + 990);
});

test("a blocked connection that is closed gets no error reply", async () => {
  const client = new Redis(consumer.connection.url);
  await client.ping();
  const pop = client.bzpopmin("absent", 0);
  client.disconnect();
  await assert.rejects(pop, /Connection is closed/);
});

test("obliterate leaves no key", async (t) => {
  const { queue } = open(t, "obliterated");
  const client = new Redis(consumer.connection.url);
  t.after(() => client.disconnect());
  await queue.addBulk([...bulk(100), { name: "job", data: {}, opts: { delay: 100_000 } }]);
  assert.ok((await client.keys("bull:obliterated:*")).length > 100);
  await queue.obliterate();
  assert.deepEqual(await client.keys("bull:obliterated:*"), []);
});
