"""The initiator's side of a handshake, and the datagrams of the link that results. This module does no I/O."""

import hashlib
import os
import struct
from dataclasses import dataclass, field
from typing import NamedTuple

from fields import Malformed, Reader
from sealing import ALL_RIGHTS, Key, Trailer, crc, long_trailer, short_trailer

VERSION = 1
FEATURES = 0x7FF
LEVELS = (9, 9)
DATAGRAM_SIZE = 1200
LONG, FIXED, FORBIDDEN = 0x80, 0x40, 0x10
CLIENT_ROLE = 0x80
HELLO, RETRY, WELCOME, RESET, VERNEG = 1, 2, 3, 5, 6
LONG_HEADER = struct.Struct(">BB4sB8s8s16s24sB16sQ4s")
SHORT_HEADER = struct.Struct(">BB8sQ")

CRITICAL = 0x8000
P_VERSIONS, P_FEATURES, P_RANDOM, P_COOKIE, P_RESET_TOKEN, P_SESSION = 0x8001, 2, 0x8003, 4, 5, 0x8006
P_LEVELS, P_PADDING = 8, 0x2A01


class Incompatible(Exception):
    """The daemon shares no protocol version or feature level with this client."""


class LongHeader(NamedTuple):
    flags: int
    version: int
    magic: bytes
    kind: int
    destination: bytes
    source: bytes
    network: bytes
    link_end: bytes
    role: int
    process_random: bytes
    counter: int
    key_id: bytes


def with_lowest_bit(connection_id: bytes, bit: int) -> bytes:
    return connection_id[:-1] + bytes([connection_id[-1] & 0xFE | bit])


def parameter(kind: int, value: bytes) -> bytes:
    return struct.pack(">HH", kind, len(value)) + value


def read_parameters(body: bytes) -> dict[int, bytes]:
    reader = Reader(body)
    parameters = {}
    while reader.remaining:
        kind = reader.integer(2)
        if kind in parameters or (kind & CRITICAL and kind not in (P_VERSIONS, P_RANDOM, P_SESSION)):
            raise Malformed(f"parameter {kind:04x} is repeated, or critical and unknown")
        parameters[kind] = reader.take(reader.integer(2))
    return parameters


def network_of(cluster: str) -> bytes:
    return hashlib.sha256(cluster.encode()).digest()[:16]


@dataclass
class Identity:
    """The state that all handshakes of one client share."""

    key: Key | None
    network: bytes
    link_end: bytes = field(default_factory=lambda: os.urandom(16) + bytes(8))
    process_random: bytes = field(default_factory=lambda: os.urandom(16))
    counter: int = 0
    levels: tuple[int, int] = LEVELS

    def advance(self) -> None:
        """Counts a long datagram, and changes the AES key before it has sealed too many."""
        self.counter += 1
        if self.counter % 2**23 == 0:
            self.process_random = ((int.from_bytes(self.process_random) + 1) % 2**128).to_bytes(16)


@dataclass(frozen=True)
class Direction:
    """The short datagrams from one end of a link to the other."""

    destination: bytes
    trailer: Trailer

    def protect(self, number: int, frames: bytes) -> bytes:
        header = SHORT_HEADER.pack(FIXED | self.trailer.flag, VERSION, self.destination, number)
        return self.trailer.protect(header, number, frames)

    def open(self, datagram: bytes) -> tuple[int, bytes] | None:
        """The packet number and the frames, or None if the datagram must be dropped."""
        header, protected = datagram[: SHORT_HEADER.size], datagram[SHORT_HEADER.size :]
        if len(protected) < self.trailer.size:
            return None
        flags, version, destination, number = SHORT_HEADER.unpack(header)
        if flags & (LONG | FORBIDDEN) or (version, destination) != (VERSION, self.destination):
            return None
        frames = self.trailer.open(header, number, protected)
        return None if frames is None else (number, frames)


@dataclass(frozen=True)
class Established:
    outgoing: Direction
    incoming: Direction
    # The exact datagram by which the daemon reports that it has forgotten the link.
    reset: bytes


@dataclass
class Handshake:
    identity: Identity
    source: bytes = field(default_factory=lambda: with_lowest_bit(os.urandom(8), 0))
    random: bytes = field(default_factory=lambda: os.urandom(16))
    cookie: bytes | None = None

    def hello(self) -> bytes:
        me, key = self.identity, self.identity.key
        trailer = long_trailer(key, me.process_random, b"")
        header = LongHeader(
            flags=LONG | FIXED | trailer.flag,
            version=VERSION,
            magic=b"hays",
            kind=HELLO,
            destination=bytes(8),
            source=self.source,
            network=me.network,
            link_end=me.link_end,
            role=CLIENT_ROLE | (key.rights if key else ALL_RIGHTS),
            process_random=me.process_random,
            counter=me.counter,
            key_id=key.id if key else bytes(4),
        )
        me.advance()
        body = parameter(P_VERSIONS, bytes([VERSION, VERSION]))
        body += parameter(P_FEATURES, FEATURES.to_bytes(8))
        body += parameter(P_RANDOM, self.random)
        if self.cookie is not None:
            body += parameter(P_COOKIE, self.cookie)
        body += parameter(P_LEVELS, struct.pack(">II", *me.levels))
        unpadded = LONG_HEADER.size + len(body + parameter(P_PADDING, b"")) + trailer.size
        body += parameter(P_PADDING, bytes(DATAGRAM_SIZE - unpadded))
        return trailer.protect(LONG_HEADER.pack(*header), header.counter, body)

    def receive(self, datagram: bytes) -> Established | None:
        """Keeps the cookie of a RETRY, returns the link of a WELCOME, and ignores foreign datagrams."""
        verneg = bytes([LONG | FIXED, 0, *b"hays", VERNEG]) + self.source + bytes(8)
        if datagram[:-6] == verneg and datagram[-4:] == crc(datagram[:-4]):
            raise Incompatible(f"the daemon supports versions {datagram[-6]} to {datagram[-5]}, not {VERSION}")
        if len(datagram) < LONG_HEADER.size:
            return None
        header = LongHeader(*LONG_HEADER.unpack_from(datagram))
        if header.flags & (LONG | FORBIDDEN) != LONG or header.destination != self.source:
            return None
        trailer = long_trailer(self.identity.key, header.process_random, self.identity.link_end)
        body = trailer.open(datagram[: LONG_HEADER.size], header.counter, datagram[LONG_HEADER.size :])
        if body is None:
            return None
        parameters = read_parameters(body)
        lowest, highest = struct.unpack(">II", parameters[P_LEVELS])
        if highest < self.identity.levels[0] or lowest > self.identity.levels[1]:
            raise Incompatible(f"the daemon supports feature levels {lowest} to {highest}, not {self.identity.levels}")
        if header.kind == RETRY:
            self.cookie = parameters[P_COOKIE]
        return self.establish(header, parameters) if header.kind == WELCOME else None

    def establish(self, welcome: LongHeader, parameters: dict[int, bytes]) -> Established:
        me = self.identity

        def trailer(direction: int, sender: bytes, receiver: bytes) -> Trailer:
            context = bytes([VERSION, direction]) + me.network + sender + receiver + self.random + parameters[P_RANDOM]
            return short_trailer(me.key, context)

        outgoing = Direction(with_lowest_bit(welcome.source, 1), trailer(1, me.link_end, welcome.link_end))
        incoming = Direction(self.source, trailer(0, welcome.link_end, me.link_end))
        reset = bytes([LONG | FIXED | incoming.trailer.flag, 0, *b"hays", RESET]) + welcome.source
        proof = parameters[P_RESET_TOKEN] if me.key else crc(me.network + reset)
        return Established(outgoing, incoming, reset + proof)
