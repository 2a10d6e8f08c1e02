// A producer or a worker for load.py. usage: node bullmq.js produce|work
const { createInterface } = require("node:readline");
const { setTimeout } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");

// The options of docs/operations/applications.md#failover.
const options = (values) => (process.env.QUEUE_DEFAULTS ? {} : values);
const timeouts = { failoverDetector: true, connectTimeout: 1000, socketTimeout: 8000 };
const connection = { ...JSON.parse(process.env.QUEUE_ADDRESS), ...options(timeouts) };
const report = (...words) => process.stdout.write(`${words.join(" ")}\n`);
const log = (error) => process.stderr.write(`${new Date().toISOString()} ${error.message}\n`);

function produce() {
  const queue = new Queue("jobs", { connection });
  createInterface(process.stdin).on("line", async (number) => {
    try {
      await queue.add("job", { number });
      report("acknowledged", number);
    } catch (error) {
      log(error);
      report("failed", await setTimeout(100, number));
    }
  });
  return queue;
}

function work(lockSeconds = 5) {
  // The shorter timers only shorten the run. By default, a job that two faults interrupt moves to the failed jobs.
  const recovery = { lockDuration: lockSeconds * 1000, stalledInterval: 2500, maxStalledCount: 100 };
  const perform = async (job) => report("completed", await setTimeout(100, job.data.number));
  return new Worker("jobs", perform, { connection, concurrency: 8, ...recovery, ...options({ runRetryDelay: 1000 }) });
}

const client = { produce, work }[process.argv[2]](process.argv[3]);
process.on("SIGTERM", () => client.close().then(() => process.exit()));
client.on("error", log).waitUntilReady().then(() => report("ready"));
