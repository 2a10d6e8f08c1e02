"""A producer or a consumer group's worker for load.py. usage: python -m queue_faults.stream_app produce|work"""

import os
import sys
import time
from contextlib import suppress

import redis

from queue_faults.python_client import connect, perform, produce, report

STREAM, GROUP, CONSUMER = "jobs", "workers", str(os.getpid())
# A batch takes as long as the concurrent jobs in bullmq.js.
BATCH, BATCH_SECONDS = 8, 0.1
# Shorter than a fault, so that claims race with the XACKs that it delays.
IDLE_MS = 1000
# Workers drop the first delivery of one job in this many. Only its pending entry can then save the job.
ABANDON_EVERY = 20

client = connect()


def receive():
    """Claims idle entries or else reads new ones. Returns the ID and number of each job to perform."""
    began = time.monotonic()
    claimed = entries = client.xautoclaim(STREAM, GROUP, CONSUMER, IDLE_MS, count=BATCH)[1]
    if not claimed:
        began = time.monotonic()
        streams = client.xreadgroup(GROUP, CONSUMER, {STREAM: ">"}, BATCH, block=IDLE_MS)
        entries = streams[0][1] if streams else []
    jobs = {entry.decode(): fields[b"number"].decode() for entry, fields in entries}
    for entry in jobs:
        report("delivered", entry, str(began))
    return {entry: number for entry, number in jobs.items() if claimed or int(number) % ABANDON_EVERY}


def work():
    while True:
        if jobs := receive():
            time.sleep(BATCH_SECONDS)
            for number in jobs.values():
                perform(number)
            client.xack(STREAM, GROUP, *jobs)
            for entry in jobs:
                report("settled", entry, str(time.monotonic()))


if sys.argv[1] == "produce":
    produce(lambda number: client.xadd(STREAM, {"number": number}))
else:
    report("ready")
    while True:
        try:
            # The group usually exists, but a server without persistence can lose it.
            with suppress(redis.ResponseError):
                client.xgroup_create(STREAM, GROUP, 0, mkstream=True)
            work()
        except redis.RedisError as error:
            print(repr(error), file=sys.stderr)
            time.sleep(0.1)
