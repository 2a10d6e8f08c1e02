"""Runs a job queue while leaders are killed and cut off and all servers are killed once, and counts the lost jobs.

The exit status is 1 if stormy-haystack loses an acknowledged job. See docs/operations/queues.md.
"""

import argparse
import os
import shutil
import sys
import tempfile
import time
from contextlib import redirect_stdout
from pathlib import Path

from daemons import run, until
from queue_faults.load import LIBRARIES, Load
from queue_faults.systems import NODES, SYSTEMS

# A fault outlasts `resp_timeout`, so that clients see errors.
FAULT_SECONDS = 4


def await_failover(system, leader):
    time.sleep(FAULT_SECONDS)
    until(lambda: system.leader(asking=(leader + 1) % len(NODES)) not in (None, leader))


def kill_the_leader(system, leader):
    system.kill([leader])
    await_failover(system, leader)
    system.start(leader)


def cut_off_the_leader(system, leader):
    rules = "; ".join(f"{packets} drop" for packets in system.peer_packets(leader))
    run("nft", f"table inet cut {{ chain input {{ type filter hook input priority 0; {rules}; }}; }}")
    await_failover(system, leader)
    run("nft", "delete table inet cut")


def kill_all_servers(system, _leader):
    system.kill(NODES)
    for node in NODES:
        system.start(node)


def current_leader(system):
    answers = []
    until(lambda: answers.append(system.leader()) or answers[-1] is not None)
    return answers[-1]


def trial(system, library, options):
    """Gives each fault an equal share of the jobs, and injects it when a quarter of that share is acknowledged."""
    faults = [kill_the_leader, cut_off_the_leader] * options.rounds
    faults.insert(2, kill_all_servers)
    start = time.monotonic()
    print(system.title, file=sys.stderr)
    with system, Load(library, system.addresses) as load:
        for stage, fault in enumerate(faults):
            leader = current_leader(system)
            load.limit = options.jobs * (stage + 1) // len(faults)
            load.await_acknowledged(options.jobs * (stage + 0.25) // len(faults))
            progress = f"{len(load.acknowledged)} acknowledged, {len(load.runs)} completed"
            print(f"{time.monotonic() - start:5.0f} s  {progress}: {fault.__name__.replace('_', ' ')}", file=sys.stderr)
            fault(system, leader)
            system.await_recovery()
        load.await_acknowledged(options.jobs)
        load.drain()
        counts = load.counts()
        if counts["Lost"]:
            client = system.client(current_leader(system))
            queued = sum(map(client.llen, library.lists))
            assert not queued, f"the workers have stopped, although {queued} jobs are still queued"
    return {**counts, "Seconds": round(time.monotonic() - start)}


def parse_options():
    parser = argparse.ArgumentParser(
        "tests/queue-faults", description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    parser.add_argument("--library", choices=LIBRARIES, default="bullmq", help="the job queue")
    parser.add_argument("--systems", choices=SYSTEMS, nargs="+", default=["haystack", "sentinel"], help="what to test")
    parser.add_argument("--jobs", type=int, default=20_000, help="number of acknowledged jobs")
    parser.add_argument("--rounds", type=int, default=2, help="how often the leader is killed and cut off")
    parser.add_argument("--partitions", type=int, help="a number of partitions instead of `auto`")
    parser.add_argument("--dir", default="/var/tmp", help="absolute path of a directory for the data and logs")
    options = parser.parse_args()
    if not 0 < options.rounds <= options.jobs // 500:
        parser.error("--rounds must be at least 1, and --jobs at least 500 per round")
    if not (os.path.isabs(options.dir) and os.path.isdir(options.dir)):
        parser.error(f"--dir {options.dir} is not the absolute path of a directory")
    if not os.environ.get("HAYSTACK_OWN_NETWORK"):
        parser.error("this changes the firewall: use tests/queue-faults")
    return options


def main():
    options, rows, failed = parse_options(), [], False
    library = LIBRARIES[options.library]
    for name in options.systems:
        directory, passed = Path(tempfile.mkdtemp(prefix="haystack-queue-", dir=options.dir)), False
        try:
            with (directory / "log").open("w") as log, redirect_stdout(log):
                system = SYSTEMS[name](directory, library, options)
                rows.append({options.library: system.title, **trial(system, library, options)})
            passed = name != "haystack" or not rows[-1]["Lost"]
        finally:
            if passed:
                shutil.rmtree(directory)
            else:
                failed = True
                print(f"FAILED; the logs and data are in {directory}", file=sys.stderr)
    for cells in [rows[0], ["---"] * len(rows[0]), *(row.values() for row in rows)]:
        print("|", " | ".join(map(str, cells)), "|")
    return int(failed)


sys.exit(main())
