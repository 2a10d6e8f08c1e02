"""A taskiq application with default options. Its worker: REDIS_URL=URL taskiq worker apps.taskiq_tasks:application"""

import os
from typing import Annotated

from taskiq import Context, SimpleRetryMiddleware, TaskiqDepends
from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker


async def add(*numbers):
    return sum(numbers)


async def flaky(failures, context: Annotated[Context, TaskiqDepends()]):
    retries = int(context.message.labels.get("_retries", 0))
    if retries < failures:
        raise ValueError("too early")
    return retries


def application(url=None):
    url = url or os.environ["REDIS_URL"]
    broker = RedisStreamBroker(url).with_result_backend(RedisAsyncResultBackend(url))
    broker.register_task(add, "add")
    broker.register_task(flaky, "flaky", retry_on_error=True)
    return broker.with_middlewares(SimpleRetryMiddleware())
