"""The connections of the programs that use redis-py, with the options of docs/operations/applications.md#failover."""

import json
import os
import socket
import sys
import time

import redis
from redis.backoff import ConstantBackoff
from redis.retry import Retry

ADDRESS = json.loads(os.environ["QUEUE_ADDRESS"])
HAS_OPTIONS = not os.environ.get("QUEUE_DEFAULTS")
TIMEOUTS = {
    "socket_connect_timeout": 1,
    "socket_keepalive": True,
    "socket_keepalive_options": {socket.TCP_KEEPIDLE: 1, socket.TCP_KEEPINTVL: 1, socket.TCP_USER_TIMEOUT: 4000},
}
RETRIES = {"retry": Retry(ConstantBackoff(0.5), -1), "retry_on_error": [redis.ConnectionError]}


class Rediscovering(redis.SentinelManagedConnection):
    """When redis-py retries a command, it reconnects to the former primary without asking the Sentinels."""

    def send_packed_command(self, *args, **options):
        self.connect()
        super().send_packed_command(*args, **options)


def report(*words):
    os.write(1, f"{' '.join(words)}\n".encode())


def perform(number):
    report("completed", number)


def connect():
    options = {**TIMEOUTS, **RETRIES} if HAS_OPTIONS else {}
    if "sentinels" not in ADDRESS:
        return redis.Redis(**ADDRESS, **options)
    sentinels = [(sentinel["host"], sentinel["port"]) for sentinel in ADDRESS["sentinels"]]
    sentinel = redis.Sentinel(sentinels, sentinel_kwargs={**TIMEOUTS, "retry": None} if HAS_OPTIONS else None)
    options |= {"connection_class": Rediscovering} if HAS_OPTIONS else {}
    return sentinel.master_for(ADDRESS["name"], db=ADDRESS["db"], **options)


def produce(enqueue):
    report("ready")
    for number in map(str.strip, sys.stdin):
        try:
            enqueue(number)
            report("acknowledged", number)
        except Exception as error:
            print(repr(error), file=sys.stderr)
            time.sleep(0.1)
            report("failed", number)
