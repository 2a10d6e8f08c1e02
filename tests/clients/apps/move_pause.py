"""Prints how long the writers of a Redis pause for `import --follow`, and then compares both sides key by key.

The comparison shares no code with haystackctl. The destination is three durable daemons on this host.
"""

import argparse
import random
import re
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, redirect_stdout
from pathlib import Path

import redis
from redis.crc import key_slot

from daemons import HOST, Cluster, reserve_ports, until
from moving import following, server

SLOTS = 16384
# The writers send a pipeline this often, and run this long after the follower is ready.
PERIOD, FOLLOWED_SECONDS = 0.01, 10
BATCH = 2000
# For each type: its share of the keys in thousandths, the command that reads a key, and the commands that change one.
# The first of those also creates the key. K is the key, V a value, M one of a few members, and N a number.
TYPES = {
    "string": (800, "GET K", "SET K V; SET K V EX 90000; APPEND K M; EXPIRE K 80000; PERSIST K; DEL K; SET K V PX 300"),
    "hash": (80, "HGETALL K", "HSET K M V M V; HDEL K M; HINCRBY K count N"),
    "list": (40, "LRANGE K 0 -1", "RPUSH K V V; LPOP K; LPUSH K V"),
    "set": (40, "SMEMBERS K", "SADD K M M M; SREM K M; SPOP K"),
    "zset": (39, "ZRANGE K 0 -1 WITHSCORES", "ZADD K N M N M; ZPOPMIN K; ZINCRBY K N M"),
    "stream": (1, "XRANGE K - +", "XADD K * M V; XGROUP CREATE K g 0 MKSTREAM; XREADGROUP GROUP g M STREAMS K >"),
}
KINDS = [kind for kind, (share, _, _) in TYPES.items() for _ in range(share)]
WRITES = {kind: [line.split() for line in lines.split("; ")] for kind, (_, _, lines) in TYPES.items()}


class Source:
    """One server, or the primaries of a Redis Cluster, which share the slots equally."""

    def __init__(self, stack, program, directory, count):
        self.ports = reserve_ports()[:count]
        self.clients = []
        for port in self.ports:
            flags = ["--cluster-enabled", "yes", "--cluster-config-file", f"{port}.conf"] if count > 1 else []
            self.clients.append(stack.enter_context(server(program, directory, port, *flags)))
        if count > 1:
            for index, client in enumerate(self.clients):
                client.cluster("addslots", *(slot for slot in range(SLOTS) if slot * count // SLOTS == index))
                client.cluster("meet", HOST, self.ports[0])
            until(lambda: all(client.cluster("info")["cluster_state"] == "ok" for client in self.clients))

    def run(self, commands):
        """Sends pairs of a key and a command. Some do not suit their key's state, and fail."""
        pipelines = [client.pipeline(transaction=False) for client in self.clients]
        for key, words in commands:
            pipelines[key_slot(key.encode()) * len(pipelines) // SLOTS].execute_command(*words)
        for pipeline in pipelines:
            pipeline.execute(raise_on_error=False)


def write_of(rng, number, is_first):
    kind = KINDS[number % len(KINDS)]
    key = f"{kind}:{number}"
    fill = {
        "K": lambda: key,
        "V": lambda: rng.randbytes(100),
        "M": lambda: f"m{rng.randrange(8)}",
        "N": lambda: rng.randrange(1000),
    }
    template = WRITES[kind][0] if is_first else rng.choice(WRITES[kind])
    return key, [fill[word]() if word in fill else word for word in template]


def keep_writing(source, options, rng, stopped, sent):
    start = time.monotonic()
    while not stopped.wait(PERIOD):
        due = int((time.monotonic() - start) * options.rate) - sent[0]
        writes = [write_of(rng, rng.randrange(options.keys), False) for _ in range(due)]
        if options.busy:
            writes += [("list:busy", ["RPUSH", "list:busy", rng.randbytes(100)]), ("list:busy", ["LPOP", "list:busy"])]
        source.run(writes)
        sent[0] += due


def read(client, keys):
    """The contents of each key, its consumer groups, and its time to live in seconds."""
    pipeline = client.pipeline(transaction=False)
    for key in keys:
        kind = key.decode().partition(":")[0]
        pipeline.execute_command(*(key if word == "K" else word for word in TYPES[kind][1].split()))
        pipeline.ttl(key)
    replies = pipeline.execute()
    for key, value, ttl in zip(keys, replies[::2], replies[1::2], strict=True):
        if key.startswith(b"zset"):
            value = list(zip(value[::2], map(float, value[1::2]), strict=True))
        elif key.startswith(b"stream"):
            for group in client.xinfo_groups(key):
                pending = client.xpending_range(key, group["name"], "-", "+", 1_000_000)
                owners = [(entry["message_id"], entry["consumer"], entry["times_delivered"]) for entry in pending]
                value.append((group["name"], group["last-delivered-id"], group["consumers"], owners))
        yield value, ttl


def compare(source, ours):
    """The number of keys. Fails at the first difference."""
    total = 0
    for theirs in source.clients:
        cursor = None
        while cursor != 0:
            cursor, keys = theirs.scan(cursor or 0, count=BATCH)
            start = time.monotonic()
            originals, copies = list(read(theirs, keys)), list(read(ours, keys))
            tolerance = time.monotonic() - start + 3
            for key, (original, ttl), (copy, copied_ttl) in zip(keys, originals, copies, strict=True):
                assert original == copy and abs(ttl - copied_ttl) <= tolerance, f"{key} differs"
            total += len(keys)
    assert total == ours.dbsize(), f"the source has {total} keys, and the cluster {ours.dbsize()}"
    return total


def measure(options, directory, stack):
    rng = random.Random(options.seed)
    source = Source(stack, options.server, directory, options.primaries)
    for first in range(0, options.keys, BATCH):
        source.run(write_of(rng, number, True) for number in range(first, min(first + BATCH, options.keys)))
    source.run(("list:busy", ["RPUSH", "list:busy", rng.randbytes(100)]) for _ in range(options.busy))
    cluster = stack.enter_context(Cluster(directory))
    stopped, sent = threading.Event(), [0]
    writer = threading.Thread(target=keep_writing, args=(source, options, rng, stopped, sent), daemon=True)
    start = time.monotonic()
    writer.start()
    with following(cluster, source.ports[0]) as follower:
        expected = re.search(r"expected pause (\S+)", follower.await_ready())[1]
        ready = time.monotonic()
        time.sleep(FOLLOWED_SECONDS)
        peak = re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{follower.process.pid}/status").read_text())[1]
        stopped.set()
        writer.join()
        paused = time.monotonic()
        follower.finish()
        pause = time.monotonic() - paused
    keys = compare(source, redis.Redis(HOST, cluster.ports[0], protocol=2))
    return (
        f"{keys} equal keys, {sent[0] / (paused - start):.0f} writes/s, ready after {ready - start:.0f} s, "
        f"expected pause {expected} s, pause {pause:.2f} s, haystackctl's peak {int(peak) / 1024:.0f} MiB"
    )


if __name__ == "__main__":
    parser = argparse.ArgumentParser("tools/bench/move", description=__doc__)
    parser.add_argument("server", help="the program of the source, such as valkey-server")
    parser.add_argument("--primaries", type=int, default=1, help="more than one form a Redis Cluster")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--rate", type=int, default=2000, help="writes per second")
    parser.add_argument("--busy", type=int, default=0, help="the length of an extra list that changes all the time")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, redirect_stdout(sys.stderr), ExitStack() as stack:
        result = measure(options, Path(directory), stack)
    print(result)
