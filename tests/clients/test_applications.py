"""Job queues, a chat server, a lock and a cache, with default options. Producers and workers use different daemons."""

import asyncio
import operator
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import pytest
import redis
import redis_lock
import rq
import rq.command
from django.conf import settings
from django_redis.cache import RedisCache

from apps import taskiq_tasks
from daemons import HOST, TIMEOUT, Cluster, background, run, until

APPS = Path(__file__).parent / "apps"


@pytest.fixture(scope="module", params=[{}, {"partitions": 64}], ids=["auto", "64"])
def urls(request, tmp_path_factory):
    """The URL of each of three daemons."""
    with Cluster(tmp_path_factory.mktemp("applications"), **request.param) as cluster:
        yield [f"redis://{HOST}:{port}" for port in cluster.ports]


def test_celery(urls):
    def worker(node):
        # The default concurrency is the number of cores, which may be large.
        return background(sys.executable, "-m", "apps.celery_tasks", urls[node], "-n", f"w{node}@test", "-c", 2)

    with worker(1), worker(2):
        # The producer has its own process, because Celery's results use their server when they are garbage collected.
        run(sys.executable, "-m", "apps.celery_check", urls[0], cwd=APPS.parent)


def test_rq(urls):
    connection = redis.from_url(urls[0])
    queue, unserved = (rq.Queue(name, connection=connection) for name in ("default", "unserved"))
    with background("rq", "worker", "--with-scheduler", "--url", urls[1]) as worker:
        scheduled = queue.enqueue_in(timedelta(seconds=1), operator.neg, 5)
        forked = queue.enqueue(os.getppid)
        dependent = queue.enqueue(operator.add, 1, 2, depends_on=forked)
        failing = queue.enqueue(operator.truediv, 1, 0, retry=rq.Retry(1))
        until(lambda: queue.finished_job_registry.count == 3 and failing.is_failed)
        assert [job.return_value() for job in (scheduled, forked, dependent)] == [-5, worker.pid, 3]
        assert "ZeroDivisionError" in failing.latest_result().exc_string
        assert queue.failed_job_registry.get_job_ids() == [failing.id]
        # With a timeout, RQ waits for the result in a blocking XREAD.
        awaited = queue.enqueue(operator.mul, 6, 7)
        until(lambda: awaited.latest_result(timeout=1))
        assert awaited.return_value() == 42
        [registered] = rq.Worker.all(connection)
        rq.command.send_shutdown_command(connection, registered.name)
        # If RQ's subscriber thread sees the reply to UNSUBSCRIBE before it is told to stop, it sleeps for 60 s.
        assert worker.wait(60 + TIMEOUT) == 0
    jobs = unserved.enqueue_many([rq.Queue.prepare_data(operator.neg, [n]) for n in range(200)])
    assert unserved.job_ids == [job.id for job in jobs]
    assert unserved.empty() == 200
    assert not connection.exists(unserved.key, *(job.key for job in jobs))


def test_sidekiq(urls):
    producer, worker = ({**os.environ, "REDIS_URL": url} for url in urls[:2])
    with background("sidekiq", "--require", APPS / "sidekiq_jobs.rb", env=worker):
        run("ruby", APPS / "sidekiq_test.rb", env=producer)


def test_bullmq(urls):
    run("node", APPS / "bullmq_test.js", *urls)


def test_laravel(urls):
    run("php", APPS / "laravel_test.php", *(url.rpartition(":")[2] for url in urls[:2]), 10)


def test_symfony_messenger(urls):
    run("php", APPS / "symfony_test.php", *urls)


def test_taskiq(urls):
    broker, client = taskiq_tasks.application(urls[0]), redis.from_url(urls[2])
    add, flaky = map(broker.find_task, ["add", "flaky"])
    group, env = (broker.queue_name, broker.consumer_group_name), {**os.environ, "REDIS_URL": urls[1]}

    async def results(*tasks):
        return [(await task.wait_result(timeout=TIMEOUT)).raise_for_error().return_value for task in tasks]

    async def check():
        await broker.startup()
        # This process takes a task and drops it. A worker claims it once it has been idle for over ten minutes.
        abandoned = await add.kiq(1, 2)
        await anext(broker.listen())
        [entry] = client.xpending_range(*group, "-", "+", 2)
        client.xclaim(*group, entry["consumer"], 0, [entry["message_id"]], idle=2 * broker.idle_timeout)
        with background("taskiq", "worker", "apps.taskiq_tasks:application", env=env):
            assert await results(await add.kiq(3, 4), abandoned) == [7, 3]
            assert await results(*await asyncio.gather(*(add.kiq(n, n) for n in range(20)))) == list(range(0, 40, 2))
            retried, failing = await flaky.kiq(2), await add.kiq(1, "text")
            assert await results(retried) == [2]
            with pytest.raises(TypeError):
                await results(failing)
            until(lambda: client.xpending(*group)["pending"] == 0)
        await broker.shutdown()

    asyncio.run(check())
    [info] = client.xinfo_groups(broker.queue_name)
    assert (info["entries-read"], info["lag"]) == (26, 0)


def test_socket_io(urls):
    run("node", APPS / "socket_io_test.js", *urls[:2])


def test_redis_lock(urls):
    clients = [redis.from_url(url) for url in urls]

    def increment(client):
        for _ in range(5):
            with redis_lock.Lock(client, "counter"):
                client.set("guarded", int(client.get("guarded") or 0) + 1)

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(increment, clients * 2))
    assert clients[0].get("guarded") == b"30"
    mine, theirs = (redis_lock.Lock(client, "held", expire=100) for client in clients[:2])
    assert mine.acquire() and not theirs.acquire(timeout=1)
    mine.extend(1000)
    assert theirs.get_owner_id() == mine.id and clients[2].ttl("lock:held") > 100
    redis_lock.reset_all(clients[2])
    assert theirs.acquire(blocking=False)
    with pytest.raises(redis_lock.NotAcquired):
        mine.release()


def test_django_redis_on_database_1(urls):
    if not settings.configured:
        settings.configure()
    cache, other = (RedisCache(f"{url}/1", {}) for url in urls[:2])
    database_0 = redis.from_url(urls[2])
    database_0.set(":1:page:0", "kept")
    pages = {f"page:{number}": {"number": number} for number in range(50)}
    cache.set_many({**pages, "visits": 1}, 100)
    assert other.get_many([*pages, "absent"]) == pages
    assert other.incr("visits", 5) == 6 and 0 < other.ttl("visits") <= 100
    with cache.lock("lock"):
        assert not other.lock("lock").acquire(blocking=False)
    assert other.delete_pattern("page:*") == 50
    assert cache.keys("*") == ["visits"]
    cache.clear()
    assert other.keys("*") == [] and database_0.get(":1:page:0") == b"kept"


def test_a_django_cache_overflows_beside_an_rq_queue_that_loses_nothing(tmp_path):
    if not settings.configured:
        settings.configure()
    with Cluster(tmp_path, memory_limit="16MiB") as cluster:
        urls = [f"redis://{HOST}:{port}" for port in cluster.ports]
        run(*cluster.ctl, "--timeout", TIMEOUT, "cache", "add", "--db", 1)
        cache, connection = RedisCache(f"{urls[0]}/1", {}), redis.from_url(urls[1])
        queue = rq.Queue(connection=connection)
        jobs = []
        for number in range(60):
            jobs.append(queue.enqueue(operator.neg, number))
            cache.set_many({f"page:{number}:{part}": os.urandom(50_000) for part in range(20)}, 3600)
            assert cache.get("page:0:0") is not None, "a page that is in use was evicted"
        assert cache.get("page:1:0") is None
        assert connection.info()["maxmemory_policy"] == "noeviction"
        with background("rq", "worker", "--worker-class", "rq.worker.SimpleWorker", "--url", urls[2]):
            for number in range(20):
                cache.set_many({f"later:{number}:{part}": os.urandom(50_000) for part in range(20)}, 3600)
            until(lambda: queue.finished_job_registry.count == len(jobs))
        assert [job.return_value() for job in jobs] == [-number for number in range(60)]
