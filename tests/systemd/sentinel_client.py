"""An application that writes through Sentinel and TLS, and exits at the first error or wrong value.

It reads its password from /root/password, reconnects every few writes, and stops once /root/enough exists.
usage: sentinel_client.py HOST...
"""

import sys
import time
from pathlib import Path

import redis

sentinel = redis.Sentinel([(host, 26379) for host in sys.argv[1:]])


def connect():
    password = Path("/root/password").read_text().strip()
    return sentinel.master_for(
        "mymaster", password=password, ssl=True, ssl_ca_certs="/root/ca.crt", ssl_check_hostname=True
    )


# This connection outlives all changes, apart from that of the password.
lasting, password = None, None
count = int(connect().get("count") or 0)
while not Path("/root/enough").exists():
    if password != (current := Path("/root/password").read_text()):
        lasting, password = connect(), current
    fresh = connect()
    for client in [lasting, fresh] * 3:
        count += 1
        assert client.incr("count") == count
        time.sleep(0.05)
    fresh.connection_pool.disconnect()
    Path("/root/progress.next").write_text(f"{count} {password}")
    Path("/root/progress.next").rename("/root/progress")
