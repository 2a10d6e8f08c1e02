"""An application that writes new keys through Sentinel, and carries on after errors.

It prints each acknowledged key with the time and the daemon's address.
usage: site_client.py URL PREFIX SENTINEL...
"""

import itertools
import sys
import time

import redis

url, prefix, *hosts = sys.argv[1:]
sentinel = redis.Sentinel([(host, 26379) for host in hosts], socket_timeout=1)
password = redis.connection.parse_url(url)["password"]
keys = (f"{prefix}{number}" for number in itertools.count())
while True:
    try:
        host, port = sentinel.discover_master("mymaster")
        with redis.Redis(host, port, password=password, ssl=True, ssl_ca_certs="/root/ca.crt", socket_timeout=3) as client:
            for key in keys:
                client.set(key, "value")
                print(key, time.time(), host, flush=True)
                time.sleep(0.005)
    except redis.RedisError:
        time.sleep(0.1)
