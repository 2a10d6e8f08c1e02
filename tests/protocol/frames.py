"""The frames of a client's link."""

from dataclasses import dataclass

from fields import Malformed, Reader, varint

PAD, PING, ACK, CLOSE, PATH_CHALLENGE, PATH_RESPONSE = 0x00, 0x01, 0x02, 0x04, 0x10, 0x11
# These kinds include the class of clients, which is 2.
CREDIT, BLOCKED, WHOLE, FRAGMENT, LAST_FRAGMENT = 0x0A, 0x0E, 0x30, 0x32, 0x34
HAS_LENGTH = 1
FIRST_EXTENSION = 0x40


@dataclass(frozen=True)
class Ping:
    """A PING, or another frame that needs only an acknowledgement."""


@dataclass(frozen=True)
class Ack:
    ranges: list[range]


@dataclass(frozen=True)
class Close:
    code: int


@dataclass(frozen=True)
class Credit:
    size: int
    messages: int


@dataclass(frozen=True)
class Blocked:
    pass


@dataclass(frozen=True)
class PathChallenge:
    data: bytes


@dataclass(frozen=True)
class Part:
    """A MSG frame. Only the last fragment of a fragmented message has a `crc`."""

    sequence: int
    payload: bytes
    offset: int = 0
    last: bool = True
    crc: bytes | None = None

    def encode(self) -> bytes:
        """The frame without a length, so it must be the last one of its packet."""
        sequence = self.sequence.to_bytes(4)
        if not self.last:
            return bytes([FRAGMENT]) + sequence + varint(self.offset) + self.payload
        if self.crc is not None:
            return bytes([LAST_FRAGMENT]) + sequence + varint(self.offset) + self.crc + self.payload
        return bytes([WHOLE]) + sequence + self.payload


Frame = Ping | Ack | Close | Credit | Blocked | PathChallenge | Part


def ack(number: int) -> bytes:
    return bytes([ACK]) + varint(number) + b"\x00\x01\x00"


def credit(size: int, messages: int) -> bytes:
    return bytes([CREDIT]) + varint(size) + varint(messages)


def read_ack(reader: Reader) -> Ack:
    end = reader.varint()
    _delay_us = reader.varint()
    ranges: list[range] = []
    for _ in range(reader.integer(1)):
        if ranges:
            end = ranges[-1].start - reader.varint() - 2
        ranges.append(range(end - reader.varint(), end + 1))
    return Ack(ranges)


def read_part(kind: int, reader: Reader) -> Part:
    shape = kind & ~HAS_LENGTH
    sequence = reader.integer(4)
    offset = 0 if shape == WHOLE else reader.varint()
    crc = reader.take(4) if shape == LAST_FRAGMENT else None
    payload = reader.prefixed() if kind & HAS_LENGTH else reader.rest()
    return Part(sequence, payload, offset, shape != FRAGMENT, crc)


def read_frames(data: bytes) -> list[Frame]:
    reader = Reader(data)
    frames: list[Frame] = []
    while reader.remaining:
        kind = reader.integer(1)
        if kind == PAD:
            continue
        if kind == PING:
            frames.append(Ping())
        elif kind == ACK:
            frames.append(read_ack(reader))
        elif kind == CLOSE:
            frames.append(Close(reader.integer(1)))
        elif kind == CREDIT:
            frames.append(Credit(reader.varint(), reader.varint()))
        elif kind == BLOCKED:
            frames.append(Blocked())
        elif kind == PATH_CHALLENGE:
            frames.append(PathChallenge(reader.take(8)))
        elif kind & ~HAS_LENGTH in (WHOLE, FRAGMENT, LAST_FRAGMENT):
            frames.append(read_part(kind, reader))
        elif kind >= FIRST_EXTENSION and kind % 2 == 0:
            reader.prefixed()
            frames.append(Ping())
        else:
            raise Malformed(f"unexpected frame kind {kind:02x} on a client's link")
    return frames
