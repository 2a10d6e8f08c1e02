"""Producers and workers, and the record of their jobs, which is kept outside the system under test.

A producer reads job numbers, one per line, and prints "acknowledged NUMBER" or "failed NUMBER" for each. A worker
prints "completed NUMBER" at the end of each job. Both print "ready" first, and find their server in QUEUE_ADDRESS.
The worker of a consumer group also prints "delivered ID TIME" with the time before its request, and "settled ID TIME"
with the time after the reply to XACK. All processes share the monotonic clock.
"""

import itertools
import json
import math
import os
import subprocess
import threading
import time
from collections import Counter
from contextlib import ExitStack
from typing import NamedTuple

from daemons import TIMEOUT, background, until

# Jobs offered per second. The workers complete at most 240, so that faults find jobs in the queue.
RATE = 500
# The number of unanswered jobs per producer.
WINDOW = 8
# Missing jobs count as lost once no job has completed for this long. It exceeds every delay of a redelivery.
QUIET_SECONDS = 30


class Library(NamedTuple):
    producer: str
    worker: str
    # The keys that hold unfinished jobs. Faults hit the leader of the first key. Messages are stored in none.
    keys: list[str]
    has_group: bool = False

    def unfinished(self, client):
        if self.has_group:
            return sum(group["lag"] + group["pending"] for group in client.xinfo_groups(*self.keys))
        return sum(map(client.llen, self.keys))


def python(name, keys, **options):
    return Library(*(f"python -m queue_faults.{name}_app {role}" for role in ("produce", "work")), keys, **options)


LIBRARIES = {
    "bullmq": Library(
        "node queue_faults/bullmq.js produce",
        "node queue_faults/bullmq.js work",
        ["bull:jobs:wait", "bull:jobs:active"],
    ),
    "sidekiq": Library(
        "ruby queue_faults/sidekiq.rb",
        "sidekiq --concurrency 8 --require ./queue_faults/sidekiq.rb",
        ["queue:default"],
    ),
    "celery": python("celery", ["celery"]),
    "rq": python("rq", ["rq:queue:default"]),
    "stream": python("stream", ["jobs"], has_group=True),
    "subscriber": python("subscriber", []),
}


class Load:
    """A context manager for a producer and a worker per address. They add jobs until `limit` are acknowledged."""

    def __init__(self, library, addresses, rate=RATE, first=0):
        self.library, self.addresses, self.rate, self.limit = library, addresses, rate, 0
        # The number of the latest job offered, and the time and number of each completion.
        self.offered, self.completions = first - 1, []
        self.acknowledged, self.runs, self.errors = set(), Counter(), 0
        # For each stream entry, the start of the latest request that got it, and the earliest reply to an XACK.
        self.delivered, self.settled = {}, {}
        self.processes, self.ready, self.unanswered = [], set(), {}
        self.lock, self.stopped = threading.Lock(), threading.Event()

    def __enter__(self):
        with ExitStack() as stack:
            for address in self.addresses:
                self.start(stack, self.library.worker, address)
                self.unanswered[self.start(stack, self.library.producer, address)] = 0
            feeder = threading.Thread(target=self.feed)
            feeder.start()
            stack.callback(feeder.join)
            stack.callback(self.stopped.set)
            self.stack = stack.pop_all()
        return self

    def __exit__(self, *_):
        self.stack.close()

    def start(self, stack, command, address):
        env, (reader, writer) = {**os.environ, "QUEUE_ADDRESS": json.dumps({"db": 0, **address})}, os.pipe()
        child = background(*command.split(), env=env, stdin=subprocess.PIPE, stdout=writer, bufsize=0)
        process = stack.enter_context(child)
        os.close(writer)
        self.processes.append(process)
        threading.Thread(target=self.record, args=(process, reader), daemon=True).start()
        return process

    def feed(self):
        """A failed job is not repeated: a job with a new number takes its place."""
        for number, producer in enumerate(itertools.cycle(self.unanswered), self.offered + 1):
            if self.stopped.wait(1 / self.rate):
                return
            with self.lock:
                offered = len(self.acknowledged) + sum(self.unanswered.values())
                if offered < self.limit and self.unanswered[producer] < WINDOW:
                    self.unanswered[producer] += 1
                    self.offered = number
                    producer.stdin.write(b"%d\n" % number)

    def record(self, process, pipe):
        with open(pipe) as lines:
            for line in lines:
                with self.lock:
                    match line.split():
                        case ["ready"]:
                            self.ready.add(process)
                        case ["acknowledged", number]:
                            self.unanswered[process] -= 1
                            self.acknowledged.add(number)
                        case ["failed", _]:
                            self.unanswered[process] -= 1
                            self.errors += 1
                        case ["completed", number]:
                            self.runs[number] += 1
                            self.completions.append((time.monotonic(), int(number)))
                        case ["delivered", entry, at]:
                            self.delivered[entry] = max(float(at), self.delivered.get(entry, -math.inf))
                        case ["settled", entry, at]:
                            self.settled[entry] = min(float(at), self.settled.get(entry, math.inf))
                        case _:
                            print(line, end="")

    def stop(self):
        """Stops as an operator would: the producers get their answers, and the workers finish their jobs."""
        with self.lock:
            self.limit = 0
        self.await_condition(lambda: not any(self.unanswered.values()))
        for process in self.processes:
            process.terminate()
        for process in self.processes:
            process.wait(TIMEOUT)

    def check_processes(self):
        for process in self.processes:
            assert process.poll() is None, f"`{' '.join(process.args)}` has exited"

    def await_condition(self, condition):
        until(lambda: self.check_processes() or condition())

    def await_ready(self):
        self.await_condition(lambda: len(self.ready) == len(self.processes))

    def has_exited(self):
        return any(process.poll() is not None for process in self.processes)

    def await_acknowledged(self, count):
        while (before := len(self.acknowledged)) < count:
            self.await_condition(lambda: len(self.acknowledged) > before)

    def counts(self):
        with self.lock:
            lost = len(self.acknowledged.difference(self.runs))
            late = sum(at > self.settled.get(entry, math.inf) for entry, at in self.delivered.items())
            return {
                "Acknowledged": len(self.acknowledged),
                "Completed": len(self.acknowledged) - lost,
                "Lost": lost,
                "Duplicated": sum(runs > 1 for runs in self.runs.values()),
                **({"Delivered after XACK": late} if self.library.has_group else {}),
                "Enqueue errors": self.errors,
            }


def drain(loads):
    """Waits until all acknowledged jobs have completed, or the workers have become idle."""
    previous, deadline = None, None
    while any(lost := [load.counts()["Lost"] for load in loads]):
        if (progress := (lost, [len(load.runs) for load in loads])) != previous:
            previous, deadline = progress, time.monotonic() + QUIET_SECONDS
        elif time.monotonic() > deadline:
            for load in loads:
                print(load.library.worker, "lost:", *sorted(load.acknowledged.difference(load.runs), key=int))
            return
        time.sleep(0.2)
