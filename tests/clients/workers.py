"""Stock clients with default options, each as a function that runs a named operation on a key or raises ReplyError.

The operations "incr", "multi", "pipeline" and "cas" each add 1 to the key. Clients in other languages are child
processes that read "OPERATION KEY" lines, and answer each with a line of JSON.
"""

import json
import select
import subprocess
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import redis

from daemons import HOST, TIMEOUT
from go_redis import GoRedis, ReplyError, code


@contextmanager
def child(program, mode, port):
    command, pipe = [*program.split(), mode, str(port)], subprocess.PIPE
    with subprocess.Popen(command, cwd=Path(__file__).parent, stdin=pipe, stdout=pipe, text=True) as process:

        def call(operation, key="*"):
            print(operation, key, file=process.stdin, flush=True)
            assert select.select([process.stdout], [], [], TIMEOUT)[0], f"{command} hangs in {operation}"
            outcome = json.loads(process.stdout.readline())
            if "error" in outcome:
                raise ReplyError(outcome["error"])
            return outcome["result"]

        try:
            yield call
        finally:
            process.kill()


@contextmanager
def redis_py(mode, port):
    client = (redis.RedisCluster if mode == "cluster" else redis.Redis)(HOST, port, decode_responses=True)
    operations = {
        "get": client.get,
        "incr": client.incr,
        "multi": lambda key: client.pipeline(transaction=True).incr(key).expire(key, 1000).execute(),
        "pipeline": lambda key: client.pipeline(transaction=False).incr(key).get(key).execute(),
        "scan": lambda pattern: list(client.scan_iter(pattern)),
        "keys": lambda pattern: client.keys(pattern, target_nodes=client.PRIMARIES),
        "dbsize": lambda _: [client.dbsize(target_nodes=client.PRIMARIES)],
        "flushall": lambda _: client.flushall(),
    }

    def call(operation, key="*"):
        try:
            return operations[operation](key)
        except redis.RedisError as error:
            raise ReplyError(error) from error

    with client:
        yield call


@contextmanager
def go_redis(_mode, port):
    client = GoRedis(port)
    operations = {
        "get": lambda key: client.pipeline([f"get {key}"])[0],
        "incr": lambda key: client.pipeline([f"incr {key}"])[0],
        "multi": lambda key: client.transaction([f"incr {key}", f"expire {key} 1000"]),
        "pipeline": lambda key: client.pipeline([f"incr {key}", f"expire {key} 1000 nx"])[0],
    }

    def call(operation, key):
        reply = operations[operation](key)
        if code(reply):
            raise reply
        return reply

    yield call
    client.connection.close()


LIBRARIES = {
    "go-redis": go_redis,
    "ioredis": partial(child, "node worker.js ioredis"),
    "ioredis5": partial(child, "node worker.js ioredis5"),
    "node-redis": partial(child, "node worker.js redis"),
    "node-redis5": partial(child, "node worker.js redis5"),
    "phpredis": partial(child, "php worker.php"),
    "redis-py": redis_py,
    "redis-rb": partial(child, "ruby worker.rb"),
}


def worker(cluster, library, mode):
    """A context manager for a client of the first daemon. The mode is "standalone" or "cluster"."""
    return LIBRARIES[library](mode, (cluster.cluster_ports if mode == "cluster" else cluster.ports)[0])
