"""Reliable messages to and from one daemon."""

import time
from collections import defaultdict, deque
from contextlib import suppress
from dataclasses import dataclass, field
from socket import SOCK_DGRAM, getaddrinfo, socket

import frames
from fields import Malformed
from frames import Ack, Blocked, Close, Credit, Frame, Part, PathChallenge
from handshake import Established, Handshake, Identity
from sealing import crc

Address = tuple[str, int]

# Durations are in seconds.
HELLO_INTERVAL_MIN, HELLO_INTERVAL_MAX = 0.1, 1.0
RETRANSMIT_AFTER = 0.05
SILENCE_MAX = 1.0
PACKETS_MAX = 2**22
RECEIVED_DATAGRAM_MAX = 65_536
# With the header, the fields of a MSG and the trailer, a fragment stays below 1,200 bytes.
FRAGMENT_SIZE = 1150
# A fixed window takes the place of congestion control.
IN_FLIGHT_MAX = 32
INITIAL_CREDIT = Credit(262_144, 1024)
GRANT = Credit(8 << 20, 16_384)


class LinkLost(Exception):
    """The link session is over, so the next message needs a new handshake."""


@dataclass
class InFlight:
    """An unacknowledged MSG frame, and the packets that have carried it."""

    frame: bytes
    packets: list[int] = field(default_factory=list)
    due: float = 0.0


@dataclass
class Reassembly:
    """The received fragments of a message. They may overlap, since retransmissions may be cut differently."""

    parts: list[Part] = field(default_factory=list)
    last: Part | None = None

    def add(self, part: Part) -> bytes | None:
        """Returns the message once it is complete."""
        self.parts.append(part)
        if part.last:
            self.last = part
        if self.last is None:
            return None
        message = bytearray()
        for fragment in sorted(self.parts, key=lambda fragment: fragment.offset):
            if fragment.offset > len(message):
                return None
            message += fragment.payload[len(message) - fragment.offset :]
        return bytes(message)


def open_socket(address: Address) -> socket:
    family, kind, _, _, resolved = getaddrinfo(*address, type=SOCK_DGRAM)[0]
    udp = socket(family, kind)
    udp.connect(resolved)
    return udp


class Link:
    """One link session. It makes progress only during a call of `receive`."""

    def __init__(self, address: Address, identity: Identity, deadline: float) -> None:
        self.sealed = identity.key is not None
        self.socket = open_socket(address)
        try:
            self.established = self.connect(Handshake(identity), deadline)
        except BaseException:
            self.socket.close()
            raise
        self.next_packet = 0
        self.silent_since = time.monotonic()

        self.credit = INITIAL_CREDIT
        self.blocked_due = 0.0
        self.sent_bytes = 0
        self.sent_messages = 0
        self.awaiting_credit: deque[bytes] = deque()
        self.awaiting_window: deque[Part] = deque()
        self.in_flight: list[InFlight] = []

        self.received_bytes = 0
        self.received: set[int] = set()
        self.incomplete: defaultdict[int, Reassembly] = defaultdict(Reassembly)
        self.inbox: deque[bytes] = deque()
        self.grant()

    def send(self, message: bytes) -> None:
        self.awaiting_credit.append(message)

    def receive(self, deadline: float) -> bytes:
        """The next message, in any order."""
        while not self.inbox:
            now = time.monotonic()
            if now > deadline:
                raise TimeoutError("the daemon did not answer")
            # Silence means nothing while the daemon has nothing to acknowledge.
            if not self.in_flight:
                self.silent_since = now
            self.transmit(now)
            if datagram := self.read(RETRANSMIT_AFTER):
                self.handle_datagram(datagram)
            elif now - self.silent_since > SILENCE_MAX:
                raise LinkLost("the daemon is silent")
        return self.inbox.popleft()

    def close(self) -> None:
        self.send_packet(bytes([frames.CLOSE, 0]))
        self.socket.close()

    def write(self, datagram: bytes) -> None:
        # An ICMP error is not authenticated, so it counts only as loss.
        with suppress(ConnectionRefusedError):
            self.socket.send(datagram)

    def read(self, timeout: float) -> bytes | None:
        self.socket.settimeout(timeout)
        with suppress(TimeoutError, ConnectionRefusedError):
            return self.socket.recv(RECEIVED_DATAGRAM_MAX)
        return None

    def connect(self, handshake: Handshake, deadline: float) -> Established:
        interval = HELLO_INTERVAL_MIN
        while time.monotonic() < deadline:
            self.write(handshake.hello())
            cookie = handshake.cookie
            repeat_at = min(time.monotonic() + interval, deadline)
            # The first cookie is returned at once. Later ones wait, since a daemon may answer every HELLO with a RETRY.
            while (cookie or not handshake.cookie) and (wait := repeat_at - time.monotonic()) > 0:
                if (datagram := self.read(wait)) and (established := handshake.receive(datagram)):
                    return established
            interval = min(2 * interval, HELLO_INTERVAL_MAX)
        if handshake.cookie:
            raise TimeoutError("the daemon sent only RETRY; check that it needs no feature beyond handshake.FEATURES")
        raise TimeoutError("the handshake got no answer; check the address, the cluster's name and the key")

    def send_packet(self, payload: bytes) -> int:
        number = self.next_packet
        self.next_packet += 1
        self.write(self.established.outgoing.protect(number, payload))
        return number

    def grant(self) -> None:
        """If this frame is lost, the daemon asks again with BLOCKED."""
        self.send_packet(frames.credit(self.received_bytes + GRANT.size, len(self.received) + GRANT.messages))

    def has_credit(self, message: bytes) -> bool:
        return self.sent_bytes + len(message) <= self.credit.size and self.sent_messages < self.credit.messages

    def fragments(self, sequence: int, message: bytes) -> list[Part]:
        if len(message) <= FRAGMENT_SIZE:
            return [Part(sequence, message)]
        *offsets, last = range(0, len(message), FRAGMENT_SIZE)
        parts = [Part(sequence, message[offset : offset + FRAGMENT_SIZE], offset, last=False) for offset in offsets]
        return [*parts, Part(sequence, message[last:], last, crc=bytes(4) if self.sealed else crc(message))]

    def transmit(self, now: float) -> None:
        while self.awaiting_credit and self.has_credit(self.awaiting_credit[0]):
            message = self.awaiting_credit.popleft()
            # PACKETS_MAX ends the link session long before a sequence exceeds 32 bits.
            self.awaiting_window += self.fragments(self.sent_messages, message)
            self.sent_messages += 1
            self.sent_bytes += len(message)
        if self.awaiting_credit and now >= self.blocked_due:
            self.send_packet(bytes([frames.BLOCKED]))
            self.blocked_due = now + RETRANSMIT_AFTER
        while self.awaiting_window and len(self.in_flight) < IN_FLIGHT_MAX:
            self.in_flight.append(InFlight(self.awaiting_window.popleft().encode()))
        for flight in self.in_flight:
            if now >= flight.due:
                flight.due = now + RETRANSMIT_AFTER * 2 ** len(flight.packets)
                flight.packets.append(self.send_packet(flight.frame))

    def handle_datagram(self, datagram: bytes) -> None:
        if datagram == self.established.reset:
            raise LinkLost("the daemon sent RESET")
        if (packet := self.established.incoming.open(datagram)) is None:
            return
        number, payload = packet
        if max(number, self.next_packet) >= PACKETS_MAX:
            raise LinkLost("the link's keys have reached their limit")
        self.silent_since = time.monotonic()
        received = frames.read_frames(payload)
        if not all(isinstance(frame, Ack | Close) for frame in received):
            self.send_packet(frames.ack(number))
        for frame in received:
            self.handle_frame(frame)

    def handle_frame(self, frame: Frame) -> None:
        match frame:
            case Ack(ranges):
                self.in_flight = [
                    flight
                    for flight in self.in_flight
                    if not any(number in acknowledged for number in flight.packets for acknowledged in ranges)
                ]
            case Close(code):
                raise LinkLost(f"the daemon sent CLOSE with code {code}")
            case Credit(size, messages):
                self.credit = Credit(max(size, self.credit.size), max(messages, self.credit.messages))
            case Blocked():
                self.grant()
            case PathChallenge(data):
                self.send_packet(bytes([frames.PATH_RESPONSE]) + data)
            case Part() if frame.sequence not in self.received:
                self.reassemble(frame)

    def reassemble(self, part: Part) -> None:
        if (message := self.incomplete[part.sequence].add(part)) is None:
            return
        last = self.incomplete.pop(part.sequence).last
        if last and last.crc and not self.sealed and last.crc != crc(message):
            raise Malformed(f"message {part.sequence} has a wrong CRC")
        self.received.add(part.sequence)
        self.received_bytes += len(message)
        self.inbox.append(message)
