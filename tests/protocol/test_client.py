"""Checks docs/reference/protocol.md against its own example and real daemons, with a client written from it."""

import itertools
import json
import random
import re
import struct
import time
from contextlib import closing
from pathlib import Path

import pytest

import frames
import link
import messages
from client import Client, Failed
from daemons import HOST, TIMEOUT, run, until
from frames import Ack, Blocked, Close, Credit, Part, PathChallenge
from handshake import (
    LONG_HEADER,
    P_LEVELS,
    P_RANDOM,
    P_RESET_TOKEN,
    Handshake,
    Identity,
    Incompatible,
    LongHeader,
    network_of,
    read_parameters,
)
from link import Link, LinkLost
from messages import Deleted, Found, Mismatch, Opened, Position, Refusal, Reply, Verdict, Written
from sealing import Key, derive

PAGE = (Path(__file__).parents[2] / "docs/reference/protocol.md").read_text()


def example_block(number):
    section = PAGE.partition("\n## Example\n")[2].partition("\n## ")[0]
    return re.findall(r"```text\n(.*?)```", section, re.DOTALL)[number]


def example_datagrams():
    """The direction and bytes of each datagram. Two spaces start a comment, and `00*3` stands for `000000`."""
    for text in example_block(0).split("\n\n"):
        digits = " ".join(line[2:].partition("  ")[0] for line in text.splitlines())
        yield text[0], bytes.fromhex(re.sub(r"(\w\w)\*(\d+)", lambda match: match[1] * int(match[2]), digits))


def example_handshake(key=None):
    """A handshake with the random values of the example's HELLO."""
    _, (_, hello), *_ = example_datagrams()
    header = LongHeader(*LONG_HEADER.unpack_from(hello))
    parameters = read_parameters(hello[LONG_HEADER.size : -4])
    levels = struct.unpack(">II", parameters[P_LEVELS])
    identity = Identity(key, network_of("haystack"), header.link_end, header.process_random, header.counter, levels)
    return Handshake(identity, header.source, parameters[P_RANDOM])


def test_example_is_a_put():
    (_, retry), (_, hello), (_, welcome), *short = example_datagrams()
    handshake = example_handshake()
    assert handshake.receive(retry) is None
    assert handshake.hello() == hello
    established = handshake.receive(welcome)

    seen = {">": [], "<": []}
    for arrow, datagram in short:
        direction = established.outgoing if arrow == ">" else established.incoming
        number, payload = direction.open(datagram)
        assert direction.protect(number, payload) == datagram
        seen[arrow] += frames.read_frames(payload)
    sent, received = ([frame.payload for frame in seen[arrow] if isinstance(frame, Part)] for arrow in "><")

    [map_reply], [opened], [applied] = map(messages.read_answers, received)
    [node], [partition] = map_reply.map.nodes, map_reply.map.partitions
    assert (node.name, node.address) == ("a", (HOST, 7400))
    assert (partition.group, partition.slots, partition.replicas) == (1, range(16_384), [node.id])
    assert opened == Reply(1, None, Opened(Position(1, 0)))
    assert applied == Reply(0, None, Written(Position(1, 1)))
    assert sent == [
        messages.map_request(0, 0),
        messages.request(1, partition, messages.open_session()),
        messages.request(0, partition, messages.write(Position(1, 0), 1, messages.put(b"k", b"v"))),
    ]
    assert [frame.ranges for frame in seen["<"] if isinstance(frame, Ack)] == [[range(1)], [range(2)], [range(3)]]
    assert seen[">"][-1] == Close(0)


def test_example_with_a_key():
    _, _, (_, welcome), *_, (_, last) = example_datagrams()
    key = Key.from_cluster_key(bytes(range(32)))
    number, payload = example_handshake().receive(welcome).outgoing.open(last)
    handshake = example_handshake(key)
    # The page gives no reset token, which does not affect the keys.
    parameters = read_parameters(welcome[LONG_HEADER.size : -4]) | {P_RESET_TOKEN: bytes(16)}
    established = handshake.establish(LongHeader(*LONG_HEADER.unpack_from(welcome)), parameters)
    rows = (line.split("  ", 1) for line in example_block(1).splitlines())
    assert {name: bytes.fromhex(digits) for name, digits in rows} == {
        "client key": key.secret,
        "key_id": key.id,
        "AES key of HELLO": derive(key.secret, "long", handshake.identity.process_random),
        "last datagram": established.outgoing.protect(number, payload),
    }


@pytest.fixture
def received(monkeypatch):
    """The frames that daemons send. A client recovers from a reported violation, so this fixture fails the test."""
    seen = []
    handle_frame = Link.handle_frame

    def record(self, frame):
        seen.append(frame)
        handle_frame(self, frame)

    monkeypatch.setattr(Link, "handle_frame", record)
    yield seen
    assert Close(1) not in seen


def address(cluster, node):
    return HOST, int(cluster.addresses[node].rpartition(":")[2])


def key_of(cluster):
    return cluster.key_file and Key.read(cluster.key_file)


def deadline():
    return time.monotonic() + TIMEOUT


@pytest.fixture
def client(cluster, received):
    """A client that is given only the first daemon's address."""
    with Client(address(cluster, 0), key_of(cluster)) as client:
        yield client


@pytest.fixture
def single_link(cluster, received, monkeypatch):
    """A link with the levels that the page says to send, which a slow daemon cannot end by silence."""
    monkeypatch.setattr(link, "SILENCE_MAX", TIMEOUT)
    levels = tuple(map(int, re.search(r"^0008 +levels .* send (\d+), (\d+)$", PAGE, re.MULTILINE).groups()))
    identity = Identity(key_of(cluster), network_of("haystack"), levels=levels)
    with closing(Link(address(cluster, 0), identity, deadline())) as single_link:
        yield single_link


def request_map(single_link, request_id):
    single_link.send(messages.map_request(request_id, 0))
    while not (answers := messages.read_answers(single_link.receive(deadline()))):
        pass
    assert [answer.id for answer in answers] == [request_id]


def ctl(cluster, *arguments, **options):
    return run(*cluster.ctl, "--timeout", TIMEOUT, *arguments, **options)


def ctl_json(cluster, *arguments):
    return json.loads(ctl(cluster, "--json", *arguments))


def position(text):
    return Position(*map(int, text.split(".")))


def ctl_get(cluster, key):
    answer = ctl_json(cluster, "get", key.decode())
    return Found(answer["value"].encode(), position(answer["version"]))


def ctl_put(cluster, key, value):
    return Found(value, position(ctl(cluster, "put", key.decode(), "-", input=value.decode())))


def key_in(slots, prefix):
    keys = (f"{prefix}-{number}".encode() for number in itertools.count())
    return next(key for key in keys if messages.slot_of(key) in slots)


def test_map_agrees_with_haystackctl(cluster, client):
    listed = ctl_json(cluster, "partitions")
    names = {node.id: node.name for node in client.map.nodes}
    assert {node.name: node.address for node in client.map.nodes} == {f"n{n}": address(cluster, n) for n in range(3)}
    assert client.map.replication_factor == listed["degree"]
    assert {
        partition.group: ([partition.slots[0], partition.slots[-1]], {names[node] for node in partition.replicas})
        for partition in client.map.partitions
    } == {group["group"]: (group["slots"], set(group["replicas"])) for group in listed["groups"] if group["slots"]}


def test_slots_agree_with_haystackctl(cluster):
    assert f"`foo` has slot {messages.slot_of(b'foo'):,}." in PAGE
    for key in ("a{tag}b", "a{}{tag}", "a{{tag}}", "}a{tag"):
        assert messages.slot_of(key.encode()) == ctl_json(cluster, "where", key)["slot"]


def test_operations_in_every_partition(cluster, client):
    assert len(client.map.partitions) >= 4
    for partition in client.map.partitions:
        key = key_in(partition.slots, "operations")
        assert client.get(key) is None
        assert client.delete(key) == Deleted(None)
        assert client.cas(key, b"old", b"lost") == Mismatch(None)

        first = Found(b"first", client.put(key, b"first").version)
        assert first.version.group == partition.group
        assert client.get(key) == ctl_get(cluster, key) == first
        until(lambda key=key, first=first: client.get(key, stale=True) == first)

        second = ctl_put(cluster, key, b"second")
        assert client.get(key) == second
        for outdated in (None, first.value, first.version):
            assert client.cas(key, outdated, b"lost") == Mismatch(second)

        by_value = client.cas(key, second.value, b"by value")
        by_version = client.cas(key, by_value.version, b"by version")
        assert ctl_get(cluster, key) == Found(b"by version", by_version.version)

        assert client.delete(key) == Deleted(by_version.version)
        ctl(cluster, "get", key.decode(), status=1)
        assert isinstance(client.cas(key, None, b""), Written)
        assert client.get(key).value == b""


def test_value_of_many_datagrams(cluster, client):
    # The values exceed the initial credit in both directions.
    ours, theirs = (random.Random(seed).randbytes(150_000).hex().encode() for seed in range(2))
    version = client.put(b"long", ours).version
    assert ctl_get(cluster, b"long") == Found(ours, version)
    written = ctl_put(cluster, b"long", theirs)
    assert client.get(b"long") == written


def test_lost_and_duplicated_datagrams(cluster, received, monkeypatch):
    chance = random.Random(0)
    write, handle_datagram = Link.write, Link.handle_datagram

    def unreliable(deliver):
        def with_faults(self, datagram):
            for _ in range(chance.choice([0, 1, 1, 1, 2])):
                deliver(self, datagram)

        return with_faults

    monkeypatch.setattr(Link, "write", unreliable(write))
    monkeypatch.setattr(Link, "handle_datagram", unreliable(handle_datagram))
    value = chance.randbytes(100_000)
    with Client(address(cluster, 0), key_of(cluster)) as client:
        version = client.cas(b"lossy", None, value).version
        assert client.get(b"lossy") == Found(value, version)
    assert any(isinstance(frame, Ack) and len(frame.ranges) > 1 for frame in received)


def test_blocked_daemon_gets_credit(cluster, received, monkeypatch):
    monkeypatch.setattr(link, "GRANT", Credit(150_000, 16))
    value = bytes(100_000)
    with Client(address(cluster, 0), key_of(cluster)) as client:
        client.put(b"credit", value)

        def read_was_blocked():
            assert client.get(b"credit").value == value
            return Blocked() in received

        until(read_was_blocked)


def test_repeated_write_is_applied_once(cluster, client):
    key = b"repeated"
    session = client.open_session(key)
    write = messages.write(session, 1, messages.put(key, b"original"))
    original = client.request(key, write)
    assert ctl_get(cluster, key) == Found(b"original", original.version)
    later = ctl_put(cluster, key, b"later")
    for node in range(3):
        with Client(address(cluster, node), key_of(cluster)) as other:
            assert other.request(key, write) == original
    assert client.get(key) == later


def test_resolve_and_close_session(client):
    key = b"resolved"
    session = client.open_session(key)

    def put(seq):
        return client.request(key, messages.write(session, seq, messages.put(key, b"%d" % seq)))

    first = put(1)
    assert client.request(key, messages.resolve(session, 1, key)) == first
    assert client.request(key, messages.resolve(session, 2, key)) == Verdict.NEVER_APPLIES
    assert put(2) == Verdict.NEVER_APPLIES
    third = put(3)
    assert put(1) == Refusal.OUT_OF_WINDOW
    assert client.request(key, messages.close_session(session, 4)) == Verdict.SESSION_EXPIRED
    assert put(4) == Verdict.SESSION_EXPIRED
    assert client.get(key) == Found(b"3", third.version)


def test_expired_session_is_replaced(client):
    client.put(b"expired", b"before")
    [session] = client.sessions.values()
    client.request(b"expired", messages.close_session(session.id, session.next_seq))
    version = client.cas(b"expired", b"before", b"after").version
    assert client.get(b"expired") == Found(b"after", version)


def test_hint_names_the_leader(cluster, client):
    group = client.map.partition_of(b"hinted").group

    def hint_is_followed():
        leader = cluster.leader("hinted")
        client.leaders[group] = address(cluster, (leader + 1) % 3)
        client.get(b"hinted")
        return client.leaders.get(group) == address(cluster, leader)

    until(hint_is_followed)


def test_split_redirects_a_repeated_write(cluster, client):
    parent = client.map.partitions[0]
    key = key_in(parent.slots[-100:], "split")
    write = messages.write(client.open_session(key), 1, messages.put(key, b"original"))
    original = client.request(key, write)
    ctl(cluster, "split", parent.group, "--wait")
    later = ctl_put(cluster, key, b"later")
    assert later.version.group != parent.group

    def parent_refuses():
        reply = client.attempt(address(cluster, 0), parent, write, deadline())
        return reply and reply.outcome == Refusal.WRONG_GROUP

    until(parent_refuses)
    assert client.request(key, write) == original
    assert client.get(key) == later
    assert client.put(key, b"last").version.group == later.version.group


def test_client_outlives_its_only_known_daemon(cluster, client):
    keys = [key_in(partition.slots, "failover") for partition in client.map.partitions]
    cluster.lead(keys[0].decode(), 0)
    versions = [client.put(key, b"before").version for key in keys]
    cluster.kill(0)
    try:
        for key, version in zip(keys, versions, strict=True):
            assert isinstance(client.cas(key, version, b"after"), Written)
    finally:
        cluster.rejoin(0)


def test_link_survives_a_change_of_address(cluster, single_link, received):
    request_map(single_link, 0)
    with single_link.socket:
        single_link.socket = link.open_socket(address(cluster, 0))
    request_map(single_link, 1)
    assert any(isinstance(frame, PathChallenge) for frame in received)


def test_closed_link_gets_a_reset(single_link):
    request_map(single_link, 0)
    single_link.send_packet(bytes([frames.CLOSE, 0]))
    with pytest.raises(LinkLost, match="RESET"):
        request_map(single_link, 1)


def test_disjoint_levels_are_reported(cluster):
    identity = Identity(key_of(cluster), network_of("haystack"), levels=(1, 1))
    with pytest.raises(Incompatible, match="feature levels"):
        Link(address(cluster, 0), identity, deadline())


@pytest.mark.parametrize("cluster", ["sealed"], indirect=True)
def test_client_key_has_only_its_rights(cluster, received, tmp_path):
    key_file = tmp_path / "read.key"
    key_file.write_text(ctl(cluster, "key", "client", "--from", cluster.key_file, "--rights", "r"))
    written = ctl_put(cluster, b"read-only", b"value")
    with Client(address(cluster, 0), Key.read(key_file)) as client:
        assert client.get(b"read-only") == written
        with pytest.raises(Failed, match="FORBIDDEN"):
            client.put(b"read-only", b"lost")
