"""Carries Ethernet frames between two new TAP devices after a delay. Unlike netem, this works on every kernel.

usage: long_link.py DEVICE DEVICE MILLISECONDS
"""

import contextlib
import fcntl
import os
import select
import struct
import sys
import time
from collections import deque

TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x2, 0x1000


def create(name):
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
    return device


near, far = map(create, sys.argv[1:3])
delay = int(sys.argv[3]) / 1000
frames = deque()
while True:
    timeout = max(0, frames[0][0] - time.monotonic()) if frames else None
    for source in select.select([near, far], [], [], timeout)[0]:
        frames.append((time.monotonic() + delay, far if source == near else near, os.read(source, 65536)))
    while frames and frames[0][0] <= time.monotonic():
        _, destination, frame = frames.popleft()
        # A device that is down refuses the frame, which is how a test cuts the link.
        with contextlib.suppress(OSError):
            os.write(destination, frame)
