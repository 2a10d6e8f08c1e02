"""Sends tasks to the workers w1@test and w2@test, and checks the results. usage: python -m apps.celery_check URL"""

import sys
import time

import celery
import pytest
import redis

from apps.celery_tasks import add, application, clock, flaky, total
from daemons import TIMEOUT, until

url = sys.argv[1]
app = application(url)
assert add.delay(1, 2).get(TIMEOUT) == 3
until(lambda: {name for reply in app.control.ping(limit=2) for name in reply} == {"w1@test", "w2@test"})
start, delayed, retried = time.time(), clock.apply_async(countdown=0.5), flaky.delay(2)
assert celery.group(add.s(n, n) for n in range(20))().get(TIMEOUT) == list(range(0, 40, 2))
assert celery.chord(add.s(n, 1) for n in range(10))(total.s()).get(TIMEOUT) == 55
assert (add.s(1, 2) | add.s(4))().get(TIMEOUT) == 7
with pytest.raises(TypeError):
    add.delay(1, "text").get(TIMEOUT)
assert delayed.get(TIMEOUT) >= start + 0.5
assert retried.get(TIMEOUT) == 2
until(lambda: not redis.from_url(url).exists("celery", "unacked", "unacked_index"))
