"""A Redis client that writes all the time, and records which writes were acknowledged."""

import itertools
import random
import socket
import time

from control_plane import background

PAUSE = 0.02
BATCH = 500


class Redis:
    """A connection. Error replies are raised as ConnectionError."""

    def __init__(self, address, port=6379, tls=None, name=None):
        self.socket = socket.create_connection((address, port), timeout=5)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_hostname=name)
        self.input = self.socket.makefile("rb")

    def call(self, *words):
        self.socket.sendall(
            "".join([f"*{len(words)}\r\n", *(f"${len(word)}\r\n{word}\r\n" for word in words)]).encode()
        )
        return self.reply()

    def reply(self):
        line = self.input.readline().decode()
        kind, text = line[:1], line[1:].strip()
        if kind == "*":
            return [self.reply() for _ in range(int(text))]
        if kind == "$":
            return None if text == "-1" else self.input.read(int(text) + 2)[:-2].decode()
        if kind not in ("+", ":"):
            raise ConnectionError(line or "closed")
        return text


class Writer:
    def __init__(self, endpoints, connect):
        self.endpoints, self.connect, self.acknowledged = endpoints, connect, []
        # While this is true, the writer opens no connection.
        self.is_paused = False
        background(self.run)

    def run(self):
        connection = None
        for number in itertools.count():
            time.sleep(PAUSE)
            try:
                if not connection and not self.is_paused and (endpoints := self.endpoints()):
                    connection = self.connect(random.choice(endpoints))
                if connection and connection.call("SET", f"key-{number}", str(number)) == "OK":
                    self.acknowledged.append(number)
            except OSError:
                connection = None

    def check(self, connection):
        """Asserts that every acknowledged write can be read."""
        numbers = list(self.acknowledged)
        for start in range(0, len(numbers), BATCH):
            batch = numbers[start : start + BATCH]
            values = connection.call("MGET", *(f"key-{number}" for number in batch))
            lost = [number for number, value in zip(batch, values, strict=True) if value != str(number)]
            assert not lost, f"acknowledged writes are lost: {lost}"
