"""Faults of the applications' own server, which last until the applications have moved to another one."""

import itertools
import math
import re
import signal
import sys
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

from daemons import HOST, background, run
from queue_faults.load import LIBRARIES, Load, drain
from queue_faults.systems import HOSTS, NODES, SERVER, dropping, primary, through_sentinels

MANUAL = Path(__file__).parents[3] / "docs/operations/applications.md"
# Jobs per second and application. A pause is measured to within one job.
RATE = 4
# A cut-off Valkey primary still works for a while, so only jobs that are offered after this time show a recovery.
FAULT_SECONDS = 4
OUTAGE_SECONDS = 10
STUCK_SECONDS = 35
# redis-rb 4 tries no further address after a timeout, whatever its options.
HOPELESS = ("sidekiq", "name", "silent")


@contextmanager
def killed(system, node):
    system.kill([node])
    time.sleep(FAULT_SECONDS)
    yield
    system.start(node)


@contextmanager
def cut(system, node, *further):
    with dropping([*system.peer_packets(node), *further]):
        time.sleep(FAULT_SECONDS)
        yield


def silent(system, node):
    return cut(system, node, f"ip daddr {HOSTS[node]}", f"ip saddr {HOSTS[node]}")


@contextmanager
def restart(system, _node):
    for node in NODES:
        system.kill([node], signal.SIGTERM)
        system.start(node)
        system.await_recovery()
    yield


@contextmanager
def outage(system, _node):
    with dropping([packets for node in NODES for packets in system.peer_packets(node)]):
        time.sleep(OUTAGE_SECONDS)
    yield


FAULTS = {fault.__name__: fault for fault in (killed, cut, silent, restart, outage)}


@contextmanager
def entry_points(directory, first):
    """The address for each way to connect. All of them lead to the node `first` while that works."""
    names, hosts = directory / "hosts", HOSTS[first:] + HOSTS[:first]
    lines = [f"{host} redis.example n{number}.example" for number, host in enumerate(hosts, 1)]
    names.write_text("\n".join([*lines, Path("/etc/hosts").read_text()]))
    config = directory / "haproxy.cfg"
    config.write_text(re.search("```haproxy(.*?)```", MANUAL.read_text(), re.S)[1].replace("bind :", f"bind {HOST}:"))
    run("mount", "--bind", names, "/etc/hosts")
    with background("haproxy", "-n", 500, "-f", config):
        yield {
            "sentinel": through_sentinels(first),
            "name": {"host": "redis.example", "port": SERVER},
            "haproxy": {"host": HOST, "port": SERVER},
        }
    run("umount", "/etc/hosts")


def pauses(loads, start):
    """Waits until each application has completed a new job. Returns its longest pause, "exit" or "stuck"."""
    offered, deadline = {load: load.offered for load in loads}, time.monotonic() + STUCK_SECONDS

    def pause(load):
        recent = [(at, number) for at, number in load.completions if at > start]
        if load.has_exited():
            return "exit"
        if all(number <= offered[load] for _, number in recent):
            return "stuck"
        return round(max(b - a for a, b in itertools.pairwise([start, *(at for at, _ in recent)])), 1)

    while "stuck" in (results := list(map(pause, loads))) and time.monotonic() < deadline:
        time.sleep(0.1)
    return results


def stage(system, directory, rows, faults, first_database):
    """Starts the applications on the Sentinels' primary, and runs them through these faults of that node."""
    victim = primary()
    with entry_points(directory, victim) as addresses, ExitStack() as stack:
        loads = []
        for library, entry in rows:
            address = {**addresses[entry], "db": first_database + system.entries.index(entry)}
            loads.append(stack.enter_context(Load(LIBRARIES[library], [address], RATE)))
        for load in loads:
            load.await_ready()
            load.limit = math.inf
        for load in loads:
            load.await_condition(lambda load=load: len(load.runs) >= RATE)
        for name in faults:
            start = time.monotonic()
            with FAULTS[name](system, victim):
                results = pauses(loads, start)
            print(f"{name}:", *results, file=sys.stderr)
            system.await_recovery()
            for row, result in zip(rows.values(), results, strict=True):
                row[name] = result
        for load in loads:
            load.limit = 0
        queues = {load: row for load, row in zip(loads, rows.values(), strict=True) if load.library.keys}
        queues = {load: row for load, row in queues.items() if row[faults[-1]] not in ("exit", "stuck")}
        drain(queues)
        for (load, row), name in itertools.product(queues.items(), ["Lost", "Duplicated"]):
            row[name] += load.counts()[name]


def has_failed(row):
    faults = [name for name in FAULTS if (row.get("Library"), row.get("Entry"), name) != HOPELESS]
    return row["Lost"] or row.get("Delivered after XACK") or any(row.get(name) in ("exit", "stuck") for name in faults)


def trial(system, directory, options):
    """Returns a row for each library and entry point."""
    entries = [entry for entry in options.entries if entry in system.entries]
    empty = {**dict.fromkeys(options.faults), "Lost": 0, "Duplicated": 0}
    cases = itertools.product(options.library, entries)
    rows = {(library, entry): {"Library": library, "Entry": entry, **empty} for library, entry in cases}
    # A fault of one node needs new applications, because the earlier ones have left for different nodes.
    stages = []
    for name in options.faults:
        if name not in ("restart", "outage") or not stages or options.default_options:
            stages.append([])
        stages[-1].append(name)
    with system:
        for number, faults in enumerate(stages):
            stage(system, directory, rows, faults, first_database=number * len(system.entries))
    return list(rows.values())
