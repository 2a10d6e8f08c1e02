"""The Wireshark dissector, run by tshark on a capture of real daemons and on packets written here."""

import hashlib
import os
import random
import re
import socket
import struct
from collections import defaultdict
from contextlib import contextmanager
from pathlib import Path
from xml.etree import ElementTree

import pytest

from daemons import HOST, TIMEOUT, background, run, until

ROOT = Path(__file__).parents[2]
TSHARK = ["tshark", "-n", "-X", f"lua_script:{ROOT}/tools/wireshark/haystack.lua"]
HELLO, RETRY, WELCOME, RESET, VERNEG, GOSSIP = "1", "2", "3", "5", "6", "7"
CLIENT_ROLE, DAEMON_ROLE = "0x87", "0x00"
# Longer than several datagrams on loopback.
VALUE = "".join(f"{number:05}" for number in range(20_000))
UNKNOWN_ID = "0102030405060708"


def dissect(capture, *options):
    """The datagrams of a capture. Each maps a field's name, without `haystack.`, to its values, and has a `summary`."""
    pdml = run(*TSHARK, "-r", capture, "-T", "pdml", "-J", "haystack _ws.lua.error _ws.malformed", *options)
    assert "Lua Error" not in pdml
    datagrams = []
    for protocol in ElementTree.fromstring(pdml).iterfind("packet/proto[@name='haystack']"):
        datagram = defaultdict(list, summary=protocol.get("showname").removeprefix("stormy-haystack, "))
        for field in protocol.iter("field"):
            is_bytes = re.fullmatch(r"\w\w(:\w\w)+", field.get("show", ""))
            datagram[field.get("name").removeprefix("haystack.")].append(field.get("value" if is_bytes else "show"))
        datagrams.append(datagram)
    return datagrams


def write_capture(directory, payloads, port=7400, snapshot_length=65_535):
    """A pcap file of raw IPv4 packets, each with one UDP payload."""
    records = [struct.pack("<IHHiIII", 0xA1B2C3D4, 2, 4, 0, 0, snapshot_length, 228)]
    for payload in payloads:
        udp = struct.pack(">HHHH", 50_000, port, 8 + len(payload), 0) + payload
        packet = struct.pack(">BBHIBBH", 0x45, 0, 20 + len(udp), 0, 64, 17, 0) + 2 * socket.inet_aton(HOST) + udp
        kept = packet[:snapshot_length]
        records.append(struct.pack("<IIII", 0, 0, len(kept), len(packet)) + kept)
    path = directory / "written.pcap"
    path.write_bytes(b"".join(records))
    return path


def short(frames):
    """An unsealed short datagram with these frames in hexadecimal. The dissector does not verify its CRC."""
    return bytes.fromhex(f"4001 {UNKNOWN_ID} 0000000000000007 {frames} cccccccc")


def example():
    """The datagrams of the protocol page's example."""
    page = (ROOT / "docs/reference/protocol.md").read_text()
    block = page.split("\n## Example\n")[1].split("```")[1].removeprefix("text\n")
    digits = re.sub(r"(?m)^[<>]|(?<=\S) {3,}.*", "", block)
    digits = re.sub(r"00\*(\d+)", lambda zeros: "00" * int(zeros[1]), digits)
    return [bytes.fromhex(datagram) for datagram in digits.split("\n\n")]


@contextmanager
def capturing(path):
    """Writes the UDP packets on loopback to a file while the block runs."""
    assert os.environ.get("HAYSTACK_OWN_NETWORK"), "this captures all of loopback: use `tests/run protocol`"
    command = ["dumpcap", "-q", "-P", "-B", 32, "-i", "lo", "-f", "udp", "-w", "-"]
    with path.open("wb") as file, background(*command, stdout=file), socket.socket(type=socket.SOCK_DGRAM) as own:
        own.bind((HOST, 0))

        def has_captured(marker):
            own.sendto(marker, own.getsockname())
            return marker in path.read_bytes()

        until(lambda: has_captured(b"start of the capture"), 0.1)
        yield
        until(lambda: has_captured(b"end of the capture"), 0.1)
        # The process is killed next, perhaps within a record. All before the marker's record is complete.
        captured = path.read_bytes()
    record_and_headers = 16 + 14 + 20 + 8
    path.write_bytes(captured[: captured.index(b"end of the capture") - record_and_headers])


def provoke(address, datagram):
    """Sends a datagram to a daemon, and waits for its answer."""
    host, port = address.split(":")
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(TIMEOUT)
        client.sendto(datagram, (host, int(port)))
        client.recv(2048)


@pytest.fixture(scope="module")
def traffic(cluster):
    """The datagrams of a daemon's restart, of two commands, and of a RESET and a VERNEG."""
    path = cluster.directory / "traffic.pcap"
    with capturing(path):
        cluster.kill(2)
        cluster.rejoin(2)
        run(*cluster.ctl, "--timeout", TIMEOUT, "put", "dissected", "-", input=VALUE)
        assert run(*cluster.ctl, "--timeout", TIMEOUT, "get", "dissected") == VALUE
        provoke(cluster.addresses[0], short("01" * 20))
        provoke(cluster.addresses[0], (b"\xc0\x09hays\x01" + bytes(8) + bytes.fromhex(UNKNOWN_ID)).ljust(1200, b"\0"))
    ports = (address.split(":")[1] for address in cluster.addresses)
    return dissect(path, *(f"-dudp.port=={port},haystack" for port in ports))


def having(datagrams, **fields):
    found = [it for it in datagrams if all(value in it[name] for name, value in fields.items())]
    assert found, f"no datagram has {fields}"
    return found


def test_no_real_datagram_is_malformed(traffic):
    assert len(traffic) > 50
    assert [it["summary"] for it in traffic if "malformed" in it] == []


@pytest.mark.parametrize("role", [CLIENT_ROLE, DAEMON_ROLE])
def test_handshakes_show_their_headers_and_unsealed_parameters(cluster, traffic, role):
    # A handshake that the capture has from its RETRY to the short datagram that completes it.
    used = {int(it["destination"][0], 16) & ~1 for it in traffic if it["packet_number"]}
    initiators = {it["source"][0] for it in having(traffic, kind=HELLO, role=role)}
    initiators &= {it["destination"][0] for it in having(traffic, kind=RETRY)}
    welcomes = (it for it in having(traffic, kind=WELCOME) if it["destination"][0] in initiators)
    welcome = next(it for it in welcomes if int(it["source"][0], 16) in used)
    hellos = having(traffic, kind=HELLO, source=welcome["destination"][0])
    retries = having(traffic, kind=RETRY, destination=welcome["destination"][0])
    for datagram in (*hellos, *retries, welcome):
        assert datagram["network"] == [hashlib.sha256(b"haystack").hexdigest()[:32]]
        assert datagram["summary"].endswith(", sealed") == bool(cluster.key_file)
        assert (datagram["key_id"] != ["0x00000000"]) == bool(cluster.key_file)
        assert bool(datagram["parameter"]) != bool(cluster.key_file)
    if not cluster.key_file:
        assert hellos[-1]["cookie"] and hellos[-1]["cookie"] in [it["cookie"] for it in retries]
        assert welcome["features"] == hellos[0]["features"] == ["0x00000000000007ff"]
        assert welcome["lowest_version"] == welcome["highest_version"] == ["1"]
        assert welcome["highest_level"] == hellos[0]["highest_level"] != []


def test_datagrams_outside_links_are_decoded(cluster, traffic):
    assert all(it["ciphertext" if cluster.key_file else "payload"] for it in having(traffic, kind=GOSSIP))
    [reset] = having(traffic, kind=RESET, destination=f"0x{UNKNOWN_ID}")
    assert reset["reset_token" if cluster.key_file else "crc"]
    assert having(traffic, kind=HELLO, version="9")[0]["summary"] == "HELLO, version 9"
    [negotiation] = having(traffic, kind=VERNEG, destination=f"0x{UNKNOWN_ID}")
    assert negotiation["lowest_version"] == negotiation["highest_version"] == ["1"]


def test_frames_are_shown_unless_they_are_sealed(cluster, traffic):
    shorts = [it for it in traffic if it["packet_number"] and it["destination"] != [f"0x{UNKNOWN_ID}"]]
    frames = {frame for it in shorts for frame in it["frame"]}
    if cluster.key_file:
        assert frames == set()
        assert {re.sub(r"\d+", "N", it["summary"]) for it in shorts} == {"Packet N, sealed"}
        return
    assert frames >= {"PING", "ACK", "CREDIT", "MSG", "DGRAM", "CLOSE", "EXTENSION"}
    # Each fragment of the value appears without a header or trailer, although the kernel captures them in runs. The
    # message continues after the value, so the end of a fragment is left out.
    middles = [it for it in shorts if it["msg.part"] == ["1"] and it["msg.offset"] != ["0"]]
    assert len(middles) > 10
    assert all(bytes.fromhex(it["payload"][-1])[:-64] in VALUE.encode() for it in middles)


def test_the_example_of_the_protocol_page_is_decoded_on_the_default_port(tmp_path):
    datagrams = dissect(write_capture(tmp_path, example()))
    assert [it["summary"] for it in datagrams] == [
        "RETRY",
        "HELLO",
        "WELCOME",
        "Packet 0, PING, CREDIT client, EXTENSION, MSG client #0",
        "Packet 0, ACK 0, CREDIT client, EXTENSION, MSG client #0",
        "Packet 1, ACK 0, MSG client #1",
        "Packet 1, ACK 0-1, MSG client #1",
        "Packet 2, ACK 0-1, MSG client #2",
        "Packet 2, ACK 0-2, MSG client #2",
        "Packet 4, CLOSE normal",
    ]
    assert datagrams[2]["random"] == ["7871df7c972a8d37aa0b1e17690056ce"]
    assert (datagrams[3]["credit.bytes"], datagrams[3]["credit.messages"]) == (["8388608"], ["16384"])
    assert datagrams[3]["payload"] == ["020000"]


def test_another_port_needs_decode_as(tmp_path):
    capture = write_capture(tmp_path, [short("01")], port=7401)
    assert dissect(capture) == []
    assert [it["summary"] for it in dissect(capture, "-dudp.port==7401,haystack")] == ["Packet 7, PING"]


def test_rare_frames_and_malformed_ones_are_summarized(tmp_path):
    summaries = {
        "02 4064 80004000 03 0a 08 0a 4044 00": "ACK 90-100 70-80 0",
        "02 ffffffffffffffff 00 01 01": f"ACK {2**62 - 2}-{2**62 - 1}",
        "3d 01020304 80004000 ecbad0f4 03 686179 0d": "MSG bulk #16909060 at 16384, BLOCKED broadcast",
        "10 1111111111111111 11 2222222222222222 000000": "PATH_CHALLENGE, PATH_RESPONSE, PAD",
        "13 00 0401 30 ffffffff": "DGRAM, CLOSE protocol violation, MSG client #4294967295",
        "01 03": "PING, [Malformed: unknown frame kind 0x03]",
        "02 05 00 00": "[Malformed: an ACK with 0 ranges]",
        "02 05 00 01 06": "[Malformed: an ACK of a negative packet number]",
        "36 00000000": "[Malformed: an unknown part of a message]",
        "13 ffffffffffffffff": "[Malformed: truncated]",
    }
    datagrams = dissect(write_capture(tmp_path, map(short, summaries)))
    assert [it["summary"].removeprefix("Packet 7, ") for it in datagrams] == list(summaries.values())


def test_a_run_of_offloaded_datagrams_is_split(tmp_path):
    retry, hello, *_ = example()
    full, ping = short("30 00000001" + "aa" * 1400), short("01")
    datagrams = dissect(write_capture(tmp_path, [2 * full + ping, full + retry, hello + ping]))
    summaries = [it["summary"].removeprefix("Packet 7, ") for it in datagrams]
    assert summaries == [*["MSG client #1"] * 2, "PING", "MSG client #1", "RETRY", "HELLO", "PING"]


def test_truncated_and_foreign_packets_are_marked_malformed(tmp_path):
    retry, hello, _, first, *_ = example()
    reset = bytes.fromhex(f"c000 68617973 05 {UNKNOWN_ID} cccccccc")
    # A cut between two frames or parameters shows only in the CRC.
    cuts = {retry: range(1, 96), hello: range(90, 1200, 37), first: range(1, 22), reset: range(1, 19)}
    truncated = [datagram[:length] for datagram, lengths in cuts.items() for length in lengths]
    foreign = [b"GET / HTTP/1.1\r\n\r\n" * 2, bytes(100), b"\xc0\0\0\0\x01" + bytes(1195), reset + b"\0"]
    capture = write_capture(tmp_path, truncated + foreign)
    assert ["malformed" in it for it in dissect(capture)] == [True] * len(truncated + foreign)
    assert len(dissect(capture, "-Y", "_ws.malformed")) == len(truncated + foreign)


def test_a_short_snapshot_length_keeps_the_header(tmp_path):
    [hello] = dissect(write_capture(tmp_path, [example()[1]], snapshot_length=128))
    assert hello["summary"] == "HELLO, [Malformed: truncated by the capture]"
    assert hello["role"] == [CLIENT_ROLE]


def test_damaged_packets_cause_no_lua_error(tmp_path):
    rng = random.Random(1)
    samples = example()
    damaged = [bytearray(rng.choice(samples)[: rng.randrange(1, 200)]) for _ in range(2000)]
    for datagram in damaged:
        for _ in range(3):
            datagram[rng.randrange(len(datagram))] = rng.randrange(256)
    assert len(dissect(write_capture(tmp_path, damaged))) >= len(damaged)
