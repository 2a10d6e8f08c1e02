"""Prints how many jobs Celery enqueues and processes per second, with one producer and with stored results.

usage: python -m apps.celery_rate URL JOBS CONCURRENCY
"""

import secrets
import sys
import time
from contextlib import redirect_stdout

from apps.celery_tasks import application, clock
from daemons import background

TIMEOUT = 600


def measure(url, jobs, concurrency):
    application(url)
    queue = f"bench-{secrets.token_hex(4)}"

    def enqueue():
        return clock.apply_async(["v" * 100], queue=queue)

    # The first job opens the producer's connections.
    results = [enqueue()]
    start = time.monotonic()
    results += [enqueue() for _ in range(jobs)]
    enqueued = jobs / (time.monotonic() - start)
    # A worker would otherwise spend its first second looking for other workers.
    flags = ["--queues", queue, "--concurrency", concurrency, "--without-mingle"]
    with background(sys.executable, "-m", "apps.celery_tasks", url, *flags):
        # Each job returns the time at which it ran, so the worker's start is not measured.
        times = [result.get(TIMEOUT) for result in reversed(results)]
    return enqueued, jobs / (max(times) - min(times))


if __name__ == "__main__":
    with redirect_stdout(sys.stderr):
        rates = measure(sys.argv[1], *map(int, sys.argv[2:]))
    print("enqueued/s {:.1f} processed/s {:.1f}".format(*rates))
