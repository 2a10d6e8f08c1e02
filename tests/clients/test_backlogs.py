"""The bulk and clean-up calls that libraries send by themselves, on backlogs that exceed one log entry."""

import operator
import os
import time
from pathlib import Path

import kombu
import pytest
import redis
import rq

from daemons import HOST, Cluster, background, run, until

APPS = Path(__file__).parent / "apps"


@pytest.fixture(scope="module", params=[1, 64])
def port(request, tmp_path_factory):
    """One daemon, since replicas would triple the processor time for these sizes."""
    with Cluster(tmp_path_factory.mktemp("backlogs"), nodes=1, replicas=1, partitions=request.param) as cluster:
        yield cluster.ports[0]


@pytest.fixture
def url(port):
    return f"redis://{HOST}:{port}"


def test_laravel_moves_due_jobs(port):
    run("php", APPS / "laravel_test.php", port, port, 10_000)


def test_bullmq_drains_a_queue(url):
    for step in ("fill", "drain"):
        run("node", APPS / "bullmq_backlog.js", step, url, 6000)


def test_bullmq_cleans_and_obliterates_a_queue(url):
    run("node", APPS / "bullmq_backlog.js", "clean", url, 3000)


def test_bullmq_removes_old_jobs_on_completion(url):
    run("node", APPS / "bullmq_backlog.js", "retain", url, 10_000)


def test_rq_cleans_its_registry_and_keeps_a_large_result(url):
    queue, now = rq.Queue(connection=redis.from_url(url)), time.time()
    registry = queue.finished_job_registry
    for first in range(0, 80_000, 4000):
        expiries = {f"job{n}": now + (-1 if n % 2 else 500) for n in range(first, first + 4000)}
        queue.connection.zadd(registry.key, expiries)
    job = queue.enqueue(operator.mul, b"x", 2_000_000)
    with background("rq", "worker", "--url", url):
        until(lambda: job.is_finished)
    assert job.return_value() == b"x" * 2_000_000
    assert queue.connection.zcard(registry.key) == 40_001


def test_sidekiq_pushes_and_clears_batches(url):
    run("ruby", APPS / "sidekiq_backlog.rb", env={**os.environ, "REDIS_URL": url})


def test_celery_transport_purges_a_queue(url):
    with kombu.Connection(url) as connection, connection.SimpleQueue("purged") as queue:
        queue.put("task")
        client = redis.from_url(url)
        client.lpush("purged", *client.lrange("purged", 0, 0) * 19_999)
        assert queue.clear() == 20_000
        assert not client.exists("purged")
