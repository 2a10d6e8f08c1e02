"""Runs a job queue while leaders are killed and cut off and all servers are killed once, and counts the lost jobs.

With --failover, the applications' own server fails and stays so, and the table gives their longest pauses in seconds.
The exit status is 1 if an application on stormy-haystack loses an acknowledged job, exits or is stuck, or if a
consumer group delivers an entry after its XACK.
See docs/operations/applications.md#job-queues and docs/operations/applications.md#failover.
"""

import argparse
import os
import shutil
import sys
import tempfile
import time
from contextlib import redirect_stdout
from pathlib import Path

from daemons import SLOW_POLL, until
from queue_faults import failover
from queue_faults.load import LIBRARIES, Load, drain
from queue_faults.systems import NODES, SYSTEMS, Haystack, client, dropping

# A fault outlasts `resp_timeout`, so that clients see errors.
FAULT_SECONDS = 4


def await_failover(system, leader):
    time.sleep(FAULT_SECONDS)
    until(lambda: system.leader(asking=(leader + 1) % len(NODES)) not in (None, leader), SLOW_POLL)


def kill_the_leader(system, leader):
    system.kill([leader])
    await_failover(system, leader)
    system.start(leader)


def cut_off_the_leader(system, leader):
    with dropping(system.peer_packets(leader)):
        await_failover(system, leader)


def kill_all_servers(system, _leader):
    system.kill(NODES)
    for node in NODES:
        system.start(node)


def current_leader(system):
    answers = []
    until(lambda: answers.append(system.leader()) or answers[-1] is not None, SLOW_POLL)
    return answers[-1]


def trial(system, library, options):
    """Gives each fault an equal share of the jobs, and injects it when a quarter of that share is acknowledged."""
    faults = [kill_the_leader, cut_off_the_leader] * options.rounds
    faults.insert(2, kill_all_servers)
    start = time.monotonic()
    with system, Load(library, system.addresses) as load:
        load.await_ready()
        for stage, fault in enumerate(faults):
            leader = current_leader(system)
            load.limit = options.jobs * (stage + 1) // len(faults)
            load.await_acknowledged(options.jobs * (stage + 0.25) // len(faults))
            progress = f"{len(load.acknowledged)} acknowledged, {len(load.runs)} completed"
            print(f"{time.monotonic() - start:5.0f} s  {progress}: {fault.__name__.replace('_', ' ')}", file=sys.stderr)
            fault(system, leader)
            system.await_recovery()
        load.await_acknowledged(options.jobs)
        drain([load])
        server = client(current_leader(system))
        if library.has_group:
            # An entry whose XACK was lost is pending again, and must get its chance to be delivered.
            load.await_condition(lambda: not library.unfinished(server))
        load.check_processes()
        counts = load.counts()
        if counts["Lost"]:
            queued = library.unfinished(server)
            assert not queued, f"the workers have stopped, although {queued} jobs are still queued"
    return {**counts, "Seconds": round(time.monotonic() - start)}


def parse_options():
    parser = argparse.ArgumentParser(
        "tests/run queues --", description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    parser.add_argument("--library", choices=LIBRARIES, nargs="+", help="the job queue: bullmq, or with --failover all")
    parser.add_argument("--systems", choices=SYSTEMS, nargs="+", default=["haystack", "sentinel"], help="what to test")
    parser.add_argument("--jobs", type=int, default=20_000, help="number of acknowledged jobs")
    parser.add_argument("--rounds", type=int, default=2, help="how often the leader is killed and cut off")
    parser.add_argument("--partitions", type=int, help="a number of partitions instead of `auto`")
    parser.add_argument("--dir", default="/var/tmp", help="absolute path of a directory for the data and logs")
    group = parser.add_argument_group("failover")
    group.add_argument("--failover", action="store_true", help="test how applications move to another server")
    for flag, choices, text in (
        ("--entries", Haystack.entries, "how they connect"),
        ("--faults", [*failover.FAULTS], "in order"),
    ):
        group.add_argument(flag, choices=choices, nargs="+", default=choices, help=text)
    group.add_argument("--default-options", action="store_true", help="omit the client options that the manual gives")
    options = parser.parse_args()
    options.library = options.library or (list(LIBRARIES) if options.failover else ["bullmq"])
    if not options.failover and options.library not in (["bullmq"], ["sidekiq"], ["stream"]):
        parser.error("without --failover, --library takes one of bullmq, sidekiq and stream")
    if not 0 < options.rounds <= options.jobs // 500:
        parser.error("--rounds must be at least 1, and --jobs at least 500 per round")
    if not (os.path.isabs(options.dir) and os.path.isdir(options.dir)):
        parser.error(f"--dir {options.dir} is not the absolute path of a directory")
    if not os.environ.get("HAYSTACK_OWN_NETWORK"):
        parser.error("this changes the firewall: use `tests/run queues`")
    return options


def main():
    options, rows, failed = parse_options(), [], False
    library = LIBRARIES[options.library[0]]
    if options.default_options:
        os.environ["QUEUE_DEFAULTS"] = "1"
    for name in options.systems:
        directory, passed = Path(tempfile.mkdtemp(prefix="haystack-queue-", dir=options.dir)), False
        try:
            with (directory / "log").open("w") as log, redirect_stdout(log):
                system = SYSTEMS[name](directory, library, options)
                print(system.title, file=sys.stderr)
                new = (
                    failover.trial(system, directory, options)
                    if options.failover
                    else [trial(system, library, options)]
                )
            rows += [{"System": system.title, **row} for row in new]
            passed = name != "haystack" or not any(map(failover.has_failed, new))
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
