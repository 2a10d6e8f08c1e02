"""The field types of docs/reference/protocol.md."""

from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


class Malformed(Exception):
    """Received bytes do not have the layout that the protocol page specifies."""


def varint(value: int) -> bytes:
    for selector, size in enumerate((1, 2, 4, 8)):
        bits = 8 * size - 2
        if value < 1 << bits:
            return (selector << bits | value).to_bytes(size)
    raise ValueError(f"{value} does not fit in a varint")


def prefixed(data: bytes) -> bytes:
    """The page's type `bytes`."""
    return varint(len(data)) + data


class Reader:
    """Consumes fields from the start of `data`."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.position = 0

    @property
    def remaining(self) -> int:
        return len(self.data) - self.position

    def take(self, size: int) -> bytes:
        if size > self.remaining:
            raise Malformed(f"a field needs {size} bytes, but only {self.remaining} remain")
        self.position += size
        return self.data[self.position - size : self.position]

    def rest(self) -> bytes:
        return self.take(self.remaining)

    def integer(self, size: int) -> int:
        return int.from_bytes(self.take(size))

    def varint(self) -> int:
        first = self.integer(1)
        further = (1 << (first >> 6)) - 1
        return (first & 0x3F) << 8 * further | self.integer(further)

    def prefixed(self) -> bytes:
        return self.take(self.varint())

    def flag(self) -> bool:
        value = self.integer(1)
        if value > 1:
            raise Malformed(f"a flag must be 0 or 1, but is {value}")
        return value == 1

    def optional(self, read: Callable[["Reader"], T]) -> T | None:
        return read(self) if self.flag() else None

    def repeated(self, read: Callable[["Reader"], T]) -> list[T]:
        return [read(self) for _ in range(self.varint())]
