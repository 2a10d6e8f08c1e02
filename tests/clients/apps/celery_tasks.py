"""A Celery application with default options. As a program, it is a worker: python -m apps.celery_tasks URL [FLAG...]"""

import sys
import time

from celery import Celery, shared_task


def application(url):
    return Celery(broker=url, backend=url)


@shared_task(name="add")
def add(*numbers):
    return sum(numbers)


@shared_task(name="total")
def total(numbers):
    return sum(numbers)


@shared_task(name="clock")
def clock(_payload=None):
    return time.time()


@shared_task(name="flaky", bind=True)
def flaky(self, failures):
    if self.request.retries < failures:
        raise self.retry(countdown=0.1)
    return self.request.retries


if __name__ == "__main__":
    application(sys.argv[1]).worker_main(["worker", *sys.argv[2:]])
