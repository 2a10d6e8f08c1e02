"""The messages for the map, sessions, GET, PUT, DELETE and CAS."""

import binascii
import ipaddress
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple, Self

from fields import Malformed, Reader, prefixed, varint

SLOTS = 16_384
BATCH = b"\x00"


def slot_of(key: bytes) -> int:
    tag, closed, _ = key.partition(b"{")[2].partition(b"}")
    return binascii.crc_hqx(tag if tag and closed else key, 0) % SLOTS


def read_id(reader: Reader) -> bytes:
    return reader.take(16)


class Position(NamedTuple):
    """A version or a session."""

    group: int
    log_index: int

    @classmethod
    def read(cls, reader: Reader) -> Self:
        return cls(reader.varint(), reader.varint())

    def encode(self) -> bytes:
        return varint(self.group) + varint(self.log_index)


@dataclass(frozen=True)
class Node:
    id: bytes
    name: str
    address: tuple[str, int]

    @classmethod
    def read(cls, reader: Reader) -> Self:
        node, name = read_id(reader), reader.prefixed().decode()
        ip = ipaddress.ip_address(reader.take({4: 4, 6: 16}[reader.integer(1)]))
        port = reader.integer(2)
        _zone, _host, _state = reader.prefixed(), reader.prefixed(), reader.integer(1)
        return cls(node, name, (str(ip), port))


@dataclass(frozen=True)
class Partition:
    group: int
    history: int
    slots: range
    replicas: list[bytes]

    @classmethod
    def read(cls, reader: Reader) -> Self:
        group, history, _view = reader.varint(), reader.varint(), reader.varint()
        first, last = reader.integer(2), reader.integer(2)
        return cls(group, history, range(first, last + 1), reader.repeated(read_id))


@dataclass(frozen=True)
class Map:
    cluster: bytes
    epoch: int
    replication_factor: int
    nodes: list[Node]
    partitions: list[Partition]

    @classmethod
    def read(cls, reader: Reader) -> Self:
        cluster, _history, epoch, factor = read_id(reader), reader.varint(), reader.varint(), reader.integer(1)
        _settings = reader.varint(), reader.optional(Reader.varint), reader.varint(), reader.varint(), reader.flag()
        _directory = reader.varint(), reader.repeated(read_id)
        return cls(cluster, epoch, factor, reader.repeated(Node.read), reader.repeated(Partition.read))

    def partition_of(self, key: bytes) -> Partition:
        slot = slot_of(key)
        return next(partition for partition in self.partitions if slot in partition.slots)


def map_request(request_id: int, held_epoch: int) -> bytes:
    return b"\x02" + varint(request_id) + varint(held_epoch)


def request(request_id: int, partition: Partition, body: bytes) -> bytes:
    return b"\x01" + varint(request_id) + varint(partition.group) + varint(partition.history) + body


# The bodies of requests.


def get(key: bytes, stale: bool = False) -> bytes:
    return b"\x02" + prefixed(key) + bytes([stale])


def command(content: bytes) -> bytes:
    return b"\x01" + prefixed(content)


def open_session() -> bytes:
    return command(b"\x01")


def write(session: Position, seq: int, operation: bytes) -> bytes:
    """With one write at a time, `ack_below` equals `seq`."""
    return command(b"\x02" + session.encode() + varint(seq) + varint(seq) + operation)


def resolve(session: Position, seq: int, key: bytes) -> bytes:
    return command(b"\x03" + session.encode() + varint(seq) + prefixed(key))


def close_session(session: Position, unused_seq: int) -> bytes:
    return command(b"\x05" + session.encode() + varint(unused_seq))


# The operations of a write.


def put(key: bytes, value: bytes) -> bytes:
    return b"\x01" + prefixed(key) + prefixed(value)


def delete(key: bytes) -> bytes:
    return b"\x02" + prefixed(key)


def cas(key: bytes, expect: bytes | Position | None, value: bytes) -> bytes:
    match expect:
        case None:
            condition = b"\x01"
        case bytes():
            condition = b"\x02" + prefixed(expect)
        case Position():
            condition = b"\x03" + expect.encode()
    return b"\x03" + prefixed(key) + condition + prefixed(value)


@dataclass(frozen=True)
class Found:
    value: bytes
    version: Position

    @classmethod
    def read(cls, reader: Reader) -> Self:
        return cls(reader.prefixed(), Position.read(reader))


@dataclass(frozen=True)
class Opened:
    session: Position


@dataclass(frozen=True)
class Written:
    version: Position


@dataclass(frozen=True)
class Deleted:
    previous: Position | None


@dataclass(frozen=True)
class Mismatch:
    actual: Found | None


@dataclass(frozen=True)
class Read:
    found: Found | None


class Verdict(Enum):
    """The outcomes without fields."""

    NEVER_APPLIES = 6
    SESSION_EXPIRED = 7


class Refusal(Enum):
    NOT_LEADER = 1
    WRONG_GROUP = 2
    OVERLOADED = 3
    FULL = 4
    TOO_LARGE = 5
    OUT_OF_WINDOW = 6
    NOT_READY = 7
    FORBIDDEN = 8
    HISTORY_FORKED = 9
    MALFORMED = 0x0A
    TOO_FEW_REPLICAS = 0x0B
    DENIED = 0x0F


Effect = Written | Deleted | Mismatch
Outcome = Opened | Effect | Read | Verdict | Refusal


def read_refusal(reader: Reader) -> Refusal:
    """Skips the refusal's fields, since its kind determines the remedy."""
    refusal = Refusal(reader.integer(1))
    match refusal:
        case Refusal.WRONG_GROUP:
            _slot, _epoch = reader.integer(2), reader.varint()
        case Refusal.TOO_LARGE | Refusal.HISTORY_FORKED:
            reader.varint()
        case Refusal.TOO_FEW_REPLICAS:
            _answer, _needed = reader.varint(), reader.varint()
        case Refusal.DENIED:
            match reader.integer(1):
                case 1 | 2:
                    reader.integer(1)
                case 3:
                    reader.prefixed()
    return refusal


def read_effect(reader: Reader) -> Effect:
    version = Position.read(reader)
    match tag := reader.integer(1):
        case 1:
            return Written(version)
        case 2:
            return Deleted(reader.optional(Position.read))
        case 3:
            return Mismatch(reader.optional(Found.read))
    raise Malformed(f"unknown effect {tag:02x}")


def read_outcome(reader: Reader) -> Outcome:
    match tag := reader.integer(1):
        case 1:
            return Opened(Position.read(reader))
        case 2:
            return read_effect(reader)
        case 3:
            _index = reader.varint()
            return Read(reader.optional(Found.read))
        case 5:
            _view, _index, _age_ms = reader.varint(), reader.varint(), reader.varint()
            return Read(reader.optional(Found.read))
        case 6 | 7:
            return Verdict(tag)
        case 8:
            return read_refusal(reader)
    raise Malformed(f"unknown outcome {tag:02x}")


@dataclass(frozen=True)
class Hint:
    epoch: int
    group: int
    leader: bytes | None

    @classmethod
    def read(cls, reader: Reader) -> Self:
        return cls(reader.varint(), reader.varint(), reader.optional(read_id))


@dataclass(frozen=True)
class Reply:
    id: int
    hint: Hint | None
    outcome: Outcome


@dataclass(frozen=True)
class MapReply:
    id: int
    map: Map | None


def read_answers(payload: bytes) -> list[Reply | MapReply]:
    """The answers in a message or a batch.

    An unknown tag raises an error instead of being dropped, so that the tests notice what the page omits.
    """
    reader = Reader(payload.removeprefix(BATCH))
    answers: list[Reply | MapReply] = []
    while reader.remaining:
        match tag := reader.integer(1):
            case 1:
                answers.append(Reply(reader.varint(), reader.optional(Hint.read), read_outcome(reader)))
            case 2:
                answers.append(MapReply(reader.varint(), reader.optional(Map.read)))
            case 5:
                _takes_votes = reader.flag()
            case 9:
                _level = reader.integer(1)
            case _:
                raise Malformed(f"unknown message {tag:02x}")
    return answers
