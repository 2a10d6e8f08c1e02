"""Redis functions in a cluster client, and in the job queue streaq with default options."""

import asyncio

import pytest
import redis
from streaq import Worker

from daemons import HOST, TIMEOUT, Cluster

JOBS = 60
LIBRARIES = "{haystack.db:functions}"


def application(port, started, release):
    worker = Worker(redis_url=f"redis://{HOST}:{port}", handle_signals=False)

    @worker.task(name="double")
    async def double(number):
        started.append(number)
        await release.wait()
        return 2 * number

    return worker, double


def test_streaq_runs_each_job_once_through_the_death_of_a_leader(tmp_path):
    """Daemon 2 leads the only partition, and so both the queue and the library. The clients use the others."""

    async def check(cluster):
        started, release = [], asyncio.Event()
        producer, double = application(cluster.ports[0], started, release)
        worker, _ = application(cluster.ports[1], started, release)
        async with asyncio.timeout(TIMEOUT), asyncio.TaskGroup() as group, producer:
            running = group.create_task(worker.run_async())
            jobs = [await double.enqueue(number) for number in range(JOBS // 2)]
            jobs.append(await double.enqueue(JOBS // 2).start(after=jobs[0].id))
            while not started:
                await asyncio.sleep(0.01)
            assert cluster.leader(LIBRARIES) == 2
            cluster.kill(2)
            release.set()
            jobs += [await double.enqueue(number) for number in range(len(jobs), JOBS - 1)]
            jobs.append(await double.enqueue(JOBS - 1).start(delay=1))
            assert [(await job.result()).result for job in jobs] == [2 * number for number in range(JOBS)]
            running.cancel()
        assert sorted(started) == list(range(JOBS))

    with Cluster(tmp_path, partitions=1, resp_timeout="5s") as cluster:
        cluster.lead(LIBRARIES, 2)
        asyncio.run(check(cluster))


def test_a_cluster_client_sends_each_change_to_all_primaries(cluster):
    client = redis.RedisCluster(HOST, cluster.cluster_ports[0])
    source = (
        "#!lua name=counters\nredis.register_function('add', function(k) return redis.call('INCRBY', k[1], %d) end)"
    )
    keys = [f"{number}k" for number in range(30)]
    assert list(client.function_load(source % 1).values()) == [b"counters"] * 3
    assert [client.fcall("add", 1, key) for key in keys] == [1] * len(keys)
    with pytest.raises(redis.ResponseError, match="already exists"):
        client.function_load(source % 2)
    client.function_load(source % 2, replace=True)
    assert [client.fcall("add", 1, key) for key in keys] == [3] * len(keys)
    client.function_delete("counters")
    with pytest.raises(redis.ResponseError, match="Function not found"):
        client.fcall("add", 1, keys[0])
