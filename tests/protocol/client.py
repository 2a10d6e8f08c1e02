"""A native client that follows docs/reference/protocol.md, to check that the page is a sufficient specification.

Change it only by what the page says, without consulting the Rust source. It sends one request at a time.
"""

import itertools
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Self

import messages
from handshake import Identity, network_of
from link import Address, Link, LinkLost
from messages import Effect, Found, Map, MapReply, Opened, Outcome, Partition, Position, Read, Refusal, Reply, Verdict
from sealing import Key

# Durations are in seconds. One attempt goes to one daemon.
OPERATION_TIMEOUT = 60.0
ATTEMPT_TIMEOUT = 2.0
PAUSE = 0.02
TEMPORARY = (Refusal.NOT_LEADER, Refusal.OVERLOADED, Refusal.NOT_READY, Refusal.TOO_FEW_REPLICAS)
STALE_MAP = (Refusal.WRONG_GROUP, Refusal.HISTORY_FORKED)


class Failed(Exception):
    """The operation had no effect. The argument is the daemon's answer."""


class OutcomeUnknown(Exception):
    """The write may have been applied."""


@dataclass
class Session:
    id: Position
    next_seq: int = 1


def attempts() -> Iterator[float]:
    """Yields the deadline of each attempt. Its timeout doubles, so that a long message gets through a slow network."""
    end = time.monotonic() + OPERATION_TIMEOUT
    timeout = ATTEMPT_TIMEOUT
    while (now := time.monotonic()) < end:
        deadline = min(now + timeout, end)
        yield deadline
        if time.monotonic() >= deadline:
            timeout *= 2
        time.sleep(PAUSE)


class Client:
    """A context manager for a client that knows the address of one daemon. A timeout leaves a write unknown."""

    def __init__(self, seed: Address, key: Key | None = None, cluster: str = "haystack") -> None:
        self.identity = Identity(key, network_of(cluster))
        self.links: dict[Address, Link] = {}
        # The first daemon gets the requests for groups without a known leader.
        self.daemons = [seed]
        self.leaders: dict[int, Address] = {}
        self.sessions: dict[tuple[bytes, int, int], Session] = {}
        self.ids = itertools.count()
        # The number of requests that got no answer, and so may have had an effect.
        self.unanswered = 0
        self.last_failure: Exception | None = None
        self.map = self.fetch_map()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Leaves the sessions to expire."""
        while self.links:
            self.links.popitem()[1].close()

    def get(self, key: bytes, stale: bool = False) -> Found | None:
        outcome = self.request(key, messages.get(key, stale))
        if not isinstance(outcome, Read):
            raise Failed(outcome)
        return outcome.found

    def put(self, key: bytes, value: bytes) -> Effect:
        return self.write(key, messages.put(key, value))

    def delete(self, key: bytes) -> Effect:
        return self.write(key, messages.delete(key))

    def cas(self, key: bytes, expect: bytes | Position | None, value: bytes) -> Effect:
        """Writes if the key has the expected value or version, or is absent if `expect` is None."""
        return self.write(key, messages.cas(key, expect, value))

    def write(self, key: bytes, operation: bytes) -> Effect:
        for _ in attempts():
            partition = self.map.partition_of(key)
            scope = (self.map.cluster, partition.group, partition.history)
            if scope not in self.sessions:
                self.sessions[scope] = Session(self.open_session(key))
            session = self.sessions[scope]
            body = messages.write(session.id, session.next_seq, operation)
            session.next_seq += 1
            unanswered = self.unanswered
            outcome = self.request(key, body)
            if isinstance(outcome, Effect):
                return outcome
            session_ended = outcome in (Verdict.SESSION_EXPIRED, Refusal.HISTORY_FORKED)
            if session_ended:
                del self.sessions[scope]
            if self.unanswered > unanswered:
                raise OutcomeUnknown(outcome)
            if not session_ended:
                raise Failed(outcome)
        raise TimeoutError("every new session expired")

    def open_session(self, key: bytes) -> Position:
        outcome = self.request(key, messages.open_session())
        if not isinstance(outcome, Opened):
            raise Failed(outcome)
        return outcome.session

    def request(self, key: bytes, body: bytes) -> Outcome:
        """Sends `body` to the key's partition until an answer is final, following leaders and splits."""
        lineage = (self.map.cluster, self.map.partition_of(key).history)
        for deadline in attempts():
            partition = self.map.partition_of(key)
            # In another history, a session's ID may belong to another client.
            if (self.map.cluster, partition.history) != lineage:
                return Refusal.HISTORY_FORKED
            daemon = self.leaders.get(partition.group, self.daemons[0])
            reply = self.attempt(daemon, partition, body, deadline)
            if reply is None or reply.outcome in TEMPORARY:
                self.avoid(daemon)
            if reply is None:
                self.unanswered += 1
                continue
            if reply.outcome in STALE_MAP or (reply.hint and reply.hint.epoch > self.map.epoch):
                self.map = self.fetch_map()
            for node in self.map.nodes:
                if reply.hint and node.id == reply.hint.leader and node.address in self.daemons:
                    self.leaders[reply.hint.group] = node.address
            if reply.outcome not in TEMPORARY + STALE_MAP:
                return reply.outcome
        raise TimeoutError("no leader answered") from self.last_failure

    def attempt(self, daemon: Address, partition: Partition, body: bytes, deadline: float) -> Reply | None:
        request_id = next(self.ids)
        answer = self.exchange(daemon, request_id, messages.request(request_id, partition, body), deadline)
        return answer if isinstance(answer, Reply) else None

    def fetch_map(self) -> Map:
        for deadline in attempts():
            request_id = next(self.ids)
            answer = self.exchange(self.daemons[0], request_id, messages.map_request(request_id, 0), deadline)
            if isinstance(answer, MapReply) and answer.map:
                addresses = [node.address for node in answer.map.nodes if node.address[1] != 0]
                self.daemons += [address for address in addresses if address not in self.daemons]
                return answer.map
            self.avoid(self.daemons[0])
        raise TimeoutError("no daemon sent the map") from self.last_failure

    def avoid(self, daemon: Address) -> None:
        """Makes the next attempt go to another daemon."""
        self.leaders = {group: leader for group, leader in self.leaders.items() if leader != daemon}
        self.daemons.remove(daemon)
        self.daemons.append(daemon)

    def exchange(self, daemon: Address, request_id: int, message: bytes, deadline: float) -> Reply | MapReply | None:
        """Sends a message and returns its answer. If there is none, the next exchange starts a new link session."""
        try:
            if daemon not in self.links:
                self.links[daemon] = Link(daemon, self.identity, deadline)
            link = self.links[daemon]
            link.send(message)
            while True:
                for answer in messages.read_answers(link.receive(deadline)):
                    if answer.id == request_id:
                        return answer
        except (LinkLost, TimeoutError) as failure:
            self.last_failure = failure
            if daemon in self.links:
                self.links.pop(daemon).close()
            return None
