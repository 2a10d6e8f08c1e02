"""A client that follows the default retry rules of go-redis 9.21, and the bare connection that it uses."""

import socket
import time

from daemons import HOST, TIMEOUT

NAME = "go-redis(,go1.24)"
READ_TIMEOUT = 3
ATTEMPTS = 4
RETRIED = {"CLUSTERDOWN", "LOADING", "MASTERDOWN", "NOREPLICAS", "READONLY", "TRYAGAIN"}


class ReplyError(Exception):
    pass


def code(reply):
    """The first word of an error reply, or None for any other reply."""
    return str(reply).split()[0] if isinstance(reply, ReplyError) else None


def encode(commands):
    def array(words):
        return f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)

    return "".join(array(command.split()) for command in commands).encode()


class Connection:
    """A connection that returns errors as values, and never resends. A push of RESP3 becomes a tuple."""

    def __init__(self, port, library=None):
        self.socket = socket.create_connection((HOST, port), TIMEOUT)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")
        if library:
            assert self.ask([f"client setinfo lib-name {library}"]) == ["OK"]

    def close(self):
        self.input.close()
        self.socket.close()

    def read(self):
        line = self.input.readline().decode()
        match line[:1], line[1:-2]:
            case "", _:
                raise ConnectionError("closed by the daemon")
            case "-", text:
                return ReplyError(text)
            case ":", number:
                return int(number)
            case ("$" | "*", "-1") | ("_", ""):
                return None
            case "$", length:
                return self.input.read(int(length) + 2)[:-2].decode()
            case "*" | "~", count:
                return [self.read() for _ in range(int(count))]
            case ">", count:
                return tuple(self.read() for _ in range(int(count)))
            case "%", count:
                return {self.read(): self.read() for _ in range(int(count))}
            case _, text:
                return text

    def ask(self, commands, timeout=TIMEOUT):
        """Sends a pipeline, and then reads all its replies within one timeout."""
        self.socket.settimeout(timeout)
        self.socket.sendall(encode(commands))
        deadline, replies = time.monotonic() + timeout, []
        for _ in commands:
            # Replies that have arrived still count. Python may parse them much later than go-redis would.
            self.socket.settimeout(max(deadline - time.monotonic(), 0.001))
            replies.append(self.read())
        return replies


class GoRedis:
    def __init__(self, port, library=NAME):
        self.connect = lambda: Connection(port, library)
        self.connection = self.connect()

    def pipeline(self, commands, attempts=ATTEMPTS):
        """Resends all commands after a timeout, a lost connection, or a retried error in the first reply."""
        for _ in range(attempts):
            try:
                replies = self.connection.ask(commands, READ_TIMEOUT)
            except OSError as error:
                replies = [ReplyError(error)] * len(commands)
                self.connection.close()
                self.connection = self.connect()
            else:
                if code(replies[0]) not in RETRIED:
                    break
        return replies

    def transaction(self, commands):
        return self.pipeline(["multi", *commands, "exec"], attempts=1)[-1]
