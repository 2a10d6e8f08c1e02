"""The examples of docs/operations/coordination.md, as they are written there."""

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import redis

import coordination_guide
from coordination_guide import blocks, connect
from daemons import BINARIES, HOST, Cluster, background, run, until

guide = coordination_guide.functions()
ADDRESS = "10.0.0.7:8080"
TTL = 3


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    [script] = blocks("lua")
    (tmp_path / "fenced.lua").write_text(script)
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def client(cluster):
    with redis.Redis(HOST, cluster.ports[0], decode_responses=True) as client:
        yield client


@contextmanager
def printing(name, *command, **options):
    """Runs a command in the test's directory. Its `lines` are the complete lines that it has printed so far."""
    path = Path(f"{name}.out")
    with path.open("w") as out, background(*command, cwd=".", stdout=out, **options) as process:
        process.lines = lambda: path.read_text().split("\n")[:-1]
        yield process


def executable(name, script):
    Path(name).write_text(f"#!/bin/sh\n{script}\n")
    Path(name).chmod(0o755)


def is_stopped(process):
    return process.poll() is None and "\nState:\tT" in Path(f"/proc/{process.pid}/status").read_text()


def label(owner):
    return owner and owner.split()[0]


def test_shell(cluster, client):
    election, registration, configuration, [fenced] = (block.splitlines() for block in blocks("bash"))
    environment = {
        **os.environ,
        "PATH": f"{BINARIES}:{os.environ['PATH']}",
        "HAYSTACK_CONNECT": ",".join(cluster.addresses),
        "HAYSTACK_KEY_FILE": str(cluster.key_file),
    }
    fenced = fenced.replace("redis-cli", f"redis-cli -p {cluster.ports[0]}")
    executable("scheduler", f"{fenced}\nexec sleep 600")
    executable("server", "exec sleep 600")

    def start(name, line):
        return printing(name, "sh", "-c", f"exec {line}", env=environment)

    def shell(line, **variables):
        return run("sh", "-c", line, env=environment | variables)

    lock, get, watch = election
    with start("lock", lock) as leader:
        until(lambda: client.get("report") == "done")
        assert shell(get) == ADDRESS == label(next(guide.follow(client, "leader"))["leader"])
        with start("leaders", watch) as watcher:
            until(lambda: "synced" in watcher.lines())
            leader.terminate()
            until(lambda: len(watcher.lines()) == 3)
            assert [label(line.split("\t")[-1]) for line in watcher.lines()] == [ADDRESS, "synced", "leader"]
    assert shell(fenced, HAYSTACK_FENCING_TOKEN=str(int(client.get("report:token")) - 1)) == "0"

    register, watch = registration
    with start("services", watch) as watcher:
        until(watcher.lines)
        with start("register", register) as service:
            until(lambda: len(watcher.lines()) == 2)
            service.terminate()
            until(lambda: len(watcher.lines()) == 3)
        assert watcher.lines() == ["synced", f"put\tweb/n7\t{ADDRESS}", "delete\tweb/n7"]

    put, cas, watch = configuration
    shell(put)
    with start("configuration", watch) as watcher:
        until(lambda: "synced" in watcher.lines())
        shell(cas)
        until(lambda: watcher.lines() == ["put\tconfig/limit\t100", "synced", "put\tconfig/limit\t200"])


def test_python(cluster, client):
    connection = f"client = Redis({HOST!r}, {cluster.ports[1]}, decode_responses=True)\n"
    functions, usage = blocks("python")
    client.set("web/n1", "first")
    services = guide.follow(client, "web/")
    assert next(services) == {"web/n1": "first"}
    client.expire("web/n1", 600)
    with printing("service", sys.executable, "-c", f"import threading\n{functions}{connection}{usage}"):
        assert next(services) == {"web/n1": "first", "web/n7": ADDRESS}, "a renewal is no change"
        until(lambda: client.get("report") == "done")
        assert label(client.get("leader")) == ADDRESS

    steps = guide.lead(client, "other", ADDRESS)
    assert next(steps) < next(steps)
    steps.close()
    assert client.get("other") is None


def test_go(cluster, client):
    [program] = blocks("go")
    Path("main.go").write_text(program)
    cache = Path(os.environ["HAYSTACK_TARGET"], "clients/go-cache")
    debian = {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode", "GOCACHE": str(cache), "CGO_ENABLED": "0"}
    assert run("gofmt", "-d", "main.go") == ""
    for command in ["go vet main.go", "go build -o service main.go"]:
        subprocess.run(command.split(), env=os.environ | debian, check=True)

    def start(name, port):
        return printing(name, "./service", name, env={"REDIS_URL": f"redis://{HOST}:{port}"})

    client.set("config/limit", 100)
    with start("first", cluster.ports[1]) as first:
        until(lambda: client.get("report") == "first")
        token = int(client.get("report:token"))
        with start("second", cluster.ports[2]) as second:
            until(lambda: client.mget("web/first", "web/second") == ["first", "second"])
            until(lambda: "map[config/limit:100]" in second.lines())
            client.delete("config/limit")
            until(lambda: "map[]" in second.lines())
            first.kill()
            until(lambda: client.get("report") == "second" and client.get("web/first") is None)
            assert label(client.get("leader")) == "second"
            assert int(client.get("report:token")) > token


def test_three_processes_elect_a_leader_through_kills_of_processes_and_daemons(tmp_path):
    with Cluster(tmp_path / "cluster", partitions=4) as cluster, ExitStack() as stack:
        client = connect(cluster.sentinel_ports)
        services = {}

        def watch(key):
            command = [*cluster.ctl, "--json", "watch", key, "--initial"]
            watcher = stack.enter_context(printing(key, *command))
            until(watcher.lines)
            return lambda: [event for event in map(json.loads, watcher.lines()) if event["event"] == "put"]

        def start():
            name = f"s{len(services)}"
            program = [sys.executable, coordination_guide.__file__, name, TTL, *cluster.sentinel_ports]
            services[name] = stack.enter_context(printing(name, *program))
            until(lambda: f"web/{name}" in registered())

        def writes():
            """The token and the author of each accepted write, in order."""
            return [(int(token), name) for token, name in (event["value"].split() for event in reports())]

        def registered():
            return next(guide.follow(client, "web/"))

        def writer(other_than=None):
            """Waits for a further accepted write, and returns its author."""
            seen = len(writes())

            def authors():
                return [name for _, name in writes()[seen:] if name != other_than]

            until(authors)
            return authors()[-1]

        def kill_leader(daemon=None):
            name = writer()
            services[name].kill()
            killed = time.monotonic()
            if daemon is not None:
                cluster.kill(daemon)
            until(lambda: f"web/{name}" not in registered())
            print(f"{name} disappeared after {time.monotonic() - killed:.2f} s; TTL {TTL} s, killed daemon: {daemon}")
            writer(other_than=name)
            if daemon is not None:
                cluster.rejoin(daemon)
            start()

        def depose_paused_leader():
            Path("pause").touch()
            until(lambda: any(map(is_stopped, services.values())))
            [process] = filter(is_stopped, services.values())
            token = process.lines()[-1].removeprefix("token ")
            until(lambda: writes()[-1][0] > int(token))
            process.send_signal(signal.SIGCONT)
            until(lambda: process.lines()[-1] != f"token {token}")
            assert f"wrote {token} False" in process.lines()

        locks, reports = watch("leader"), watch("report")
        for _ in range(3):
            start()
        kill_leader()
        depose_paused_leader()
        for node in range(3):
            cluster.kill(node)
            writer()
            cluster.rejoin(node)
            kill_leader(daemon=cluster.leader(f"web/{writer()}"))
        depose_paused_leader()

        alive = {f"web/{name}" for name, process in services.items() if process.poll() is None}
        assert len(alive) == 3
        until(lambda: set(registered()) == alive)
        accepted = writes()
        assert accepted == sorted(accepted), "a write with an old token was accepted"
        # A token is the log index of a write of the lock, which must have been its user's.
        until(lambda: set(accepted) <= {(int(it["version"].split(".")[-1]), label(it["value"])) for it in locks()})
