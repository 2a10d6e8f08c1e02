"""The code blocks of docs/operations/coordination.md. As a program, one service that uses the Python ones.

usage: coordination_guide.py ADDRESS TTL SENTINEL_PORT...

The service registers itself and competes for the lock. It prints `token N` at each step, and `wrote N ACCEPTED` after
the step's write. If it finds the file `pause`, it removes that file and stops itself between the two.
"""

import os
import re
import signal
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from types import ModuleType

import redis

from daemons import HOST, TIMEOUT

GUIDE = Path(__file__).parents[2] / "docs/operations/coordination.md"


def blocks(language: str) -> list[str]:
    return re.findall(f"^```{language}\n(.*?)^```", GUIDE.read_text(), re.DOTALL | re.MULTILINE)


def functions() -> ModuleType:
    module = ModuleType("guide")
    exec(blocks("python")[0], vars(module))
    return module


def connect(sentinel_ports: list[int]) -> redis.Redis:
    sentinel = redis.Sentinel([(HOST, port) for port in sentinel_ports], sentinel_kwargs={"retry": None})
    return sentinel.master_for("mymaster", decode_responses=True, retry=None, socket_timeout=TIMEOUT)


def serve(address: str, ttl: int, client: redis.Redis) -> None:
    guide = functions()
    threading.Thread(target=guide.register, args=(client, f"web/{address}", address, ttl), daemon=True).start()
    for token in guide.lead(client, "leader", address, ttl):
        print("token", token, flush=True)
        with suppress(FileNotFoundError):
            Path("pause").unlink()
            os.kill(os.getpid(), signal.SIGSTOP)
        is_accepted = None
        while is_accepted is None:
            with guide.tolerant():
                is_accepted = guide.write(client, "report", token, f"{token} {address}")
        print("wrote", token, is_accepted, flush=True)
        time.sleep(0.05)


if __name__ == "__main__":
    serve(sys.argv[1], int(sys.argv[2]), connect(list(map(int, sys.argv[3:]))))
