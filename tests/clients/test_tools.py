"""redis-cli, redis-benchmark, the Node.js libraries, and the examples in the README and the tutorial."""

import csv
import os
import re
import select
import socket
import socketserver
import subprocess
import threading
from pathlib import Path

import pytest

from daemons import HAYSTACKD, HOST, reserve_ports, run

HERE = Path(__file__).parent


def cli(port, *words, **options):
    return run("redis-cli", "-p", port, *words, **options)


def test_cli_commands(cluster):
    first, second, _ = cluster.ports
    assert cli(first, "mset", "a", "1", "b", "two words") == "OK"
    assert cli(second, "mget", "a", "b") == "1\ntwo words"
    assert "unknown command" in cli(first, "-e", "json.get", "a", status=1)
    assert '"proto" => (integer) 3' in cli(first, "-3", "--no-raw", "hello")
    assert cli(first, "-3", "--no-raw", "get", "absent") == "(nil)"
    assert cli(first, input="multi\nincr a\ndel b\nexec\n").split() == ["OK", "QUEUED", "QUEUED", "2", "1"]
    for port in cluster.cluster_ports:
        assert cli(port, "-c", "get", "a") == "2"


def test_cli_pipe_and_scan(cluster):
    keys = [f"key:{number}" for number in range(500)]
    commands = "".join(f"SET {key} v\r\n" for key in [*keys, "other"])
    assert cli(cluster.ports[0], "--pipe", input=commands).endswith("errors: 0, replies: 501")
    assert set(cli(cluster.ports[1], "--scan").split()) == {*keys, "other"}
    assert set(cli(cluster.ports[2], "--scan", "--pattern", "key:*7").split()) == set(keys[7::10])


@pytest.mark.parametrize("flags", ["", "-P 4", "--cluster"])
def test_benchmark(cluster, clients, flags):
    port = (cluster.cluster_ports if flags == "--cluster" else cluster.ports)[0]
    command = f"redis-benchmark -p {port} -t ping,set,get,incr,mset -n 400 --csv {flags}"
    output = run(*command.split(), preexec_fn=lambda: os.dup2(1, 2))
    assert not re.search("warning|error", output, re.IGNORECASE), output
    tests = [row[0] for row in csv.reader(output.splitlines()) if len(row) > 2]
    assert tests[1:] == ["PING_INLINE", "PING_MBULK", "SET", "GET", "INCR", "MSET (10 keys)"]
    assert sum(map(int, clients[0].mget(clients[0].keys("counter:*")))) == 400


def test_benchmark_of_collections(cluster, clients):
    output = run("redis-benchmark", "-p", cluster.ports[0], "-t", "lpush,rpush,lpop,hset,sadd,zadd", "-n", 400, "--csv")
    assert len(output.splitlines()) == 7
    assert [clients[1].type(key) for key in ("myhash", "myset", "myzset")] == [b"hash", b"set", b"zset"]
    assert clients[2].llen("mylist") == 400


def test_node_libraries(cluster):
    run("node", HERE / "libraries.js", *cluster.ports, cluster.cluster_ports[0])


RUNNERS = {
    "bash": (["bash", "-ec"], "OK\nhello"),
    "python": (["python", "-c"], "1"),
    "js": (["node", "--input-type=module", "-e"], "2"),
}


def run_example(language, port, **options):
    pages = "".join((HERE / "../.." / page).read_text() for page in ("README.md", "docs/tutorial.md"))
    blocks = re.findall(rf"^```{language}\n(.*?)^```", pages, re.DOTALL | re.MULTILINE)
    [example] = [block.replace("6379", str(port)) for block in blocks if "6379" in block]
    return run(*RUNNERS[language][0], example, cwd=Path(os.environ["NODE_PATH"]).parent, **options)


def test_readme():
    command = [HAYSTACKD, "dev", "--port", str(reserve_ports()[0]), "--resp-port", "0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as dev:
        try:
            port = next(line.split()[2] for line in dev.stdout if "redis-cli -p" in line)
            for language, (_, expected) in RUNNERS.items():
                assert run_example(language, port) == expected
        finally:
            dev.terminate()
            dev.communicate()


@pytest.mark.parametrize("language", ["python", "js"])
def test_readme_counts_once_if_the_reply_is_lost(cluster, clients, language):
    class LosesIncrReplies(socketserver.BaseRequestHandler):
        def handle(self):
            with socket.create_connection((HOST, cluster.ports[0])) as daemon:
                peers = {self.request: daemon, daemon: self.request}
                while data := (source := select.select(list(peers), [], [])[0][0]).recv(65536):
                    peers[source].sendall(data)
                    if b"INCR" in data:
                        daemon.recv(65536)
                        return

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), LosesIncrReplies) as proxy:
        threading.Thread(target=proxy.serve_forever).start()
        try:
            run_example(language, proxy.server_address[1], status=1)
        finally:
            proxy.shutdown()
    assert clients[0].get("visits") == b"1"
