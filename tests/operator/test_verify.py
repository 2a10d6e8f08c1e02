"""`haystackctl verify` against real daemons."""

import json
import signal
import subprocess
from collections import Counter
from contextlib import contextmanager

from daemons import HAYSTACKCTL, TIMEOUT, Cluster, run, until


@contextmanager
def verify(cluster, rate, stop=signal.SIGINT):
    """Runs `verify` until the block ends. Yields a function that waits for progress, and the later report."""
    history, report, records = cluster.directory / "history.jsonl", {}, []
    history.touch()
    options = ["--json", "--duration=10min", f"--rate={rate}", "--timeout=60", "--history", history]
    command, offset = [*cluster.ctl, "verify", *options], 0

    def read():
        nonlocal offset
        with history.open() as file:
            file.seek(offset)
            lines = file.read().split("\n")[:-1]
        offset += sum(len(line) + 1 for line in lines)
        new = [json.loads(line) for line in lines]
        records.extend(new)
        return new

    def await_writes():
        """Waits until every partition has acknowledged writes for about a second."""
        read()
        puts = Counter()

        def is_done():
            puts.update(it["partition"] for it in read() if it["op"] == "put" and it["outcome"] == "ok")
            return all(puts[partition] >= rate / 60 for partition in range(1, 9))

        until(is_done)

    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            await_writes()
            yield await_writes, report
            process.send_signal(stop)
            report.update(json.loads(process.communicate(timeout=2 * TIMEOUT)[0]), history=records)
            read()
        finally:
            process.kill()
    assert process.returncode == (0 if report["linearizable"] else 1), {**report, "history": None}


def depose(cluster, cut, await_writes):
    """Pauses and isolates a node. When it resumes, it still takes itself for the leader of its partitions."""
    cluster.processes[0].send_signal(signal.SIGSTOP)
    for other in cluster.addresses[1:]:
        cut(cluster.addresses[0], other)
        cut(other, cluster.addresses[0])
    await_writes()
    cluster.processes[0].send_signal(signal.SIGCONT)
    await_writes()


def test_it_passes_through_kills_and_a_cut_and_leaves_only_the_users_keys(tmp_path, cut):
    with Cluster(tmp_path, partitions=8) as cluster:
        run(*cluster.ctl, "put", "haystack-verify/mine", "kept")
        with verify(cluster, rate=600) as (await_writes, report):
            for victims in ([0], [1], [0, 1, 2]):
                for node in victims:
                    cluster.kill(node)
                if len(victims) == 1:
                    await_writes()
                for node in victims:
                    cluster.start(node)
                run(*cluster.ctl, "--timeout", TIMEOUT, "rolling-check", "--wait")
                await_writes()
            depose(cluster, cut, await_writes)
        assert report["linearizable"] and report["interrupted"] and report["keys_left"] == 0
        assert any(len(window["partitions"]) == 8 for window in report["unavailable"])
        timed = [record for record in report["history"] if record["client"] > 0]
        assert len(timed) == sum(it["answered"] + it["failed"] + it["unknown"] for it in report["operations"].values())
        assert {(it["op"], it["outcome"]) for it in timed} >= {("get", "ok"), ("cas", "ok"), ("cas", "mismatch")}
        assert run(*cluster.ctl, "list") == "haystack-verify/mine"


def test_it_fails_on_a_leader_that_serves_stale_reads(tmp_path, cut, monkeypatch):
    monkeypatch.setenv("HAYSTACK_MUTATION", "ReadUnconfirmed")
    # The leader steps down about 200 ms after it resumes, so a busy host may let no read through.
    for attempt in range(5):
        (directory := tmp_path / str(attempt)).mkdir()
        cluster = Cluster(directory, partitions=8)
        with cluster, verify(cluster, rate=2400, stop=signal.SIGHUP) as (await_writes, report):
            depose(cluster, cut, await_writes)
        print(f"attempt {attempt}: {report['violations']}")
        if not report["linearizable"]:
            break
    assert not report["linearizable"]
    assert report["violations"][0]["message"].startswith("a read at")


def test_a_short_run_covers_every_partition_and_bad_input_changes_nothing(tmp_path):
    with Cluster(tmp_path, nodes=1, replicas=1, partitions=64) as cluster:
        said = run(*cluster.ctl, "verify", "--duration=1ms").splitlines()
        assert said[-1].startswith("linearizable: 768 operations on 64 partitions"), said
        assert "is not a history" in run(*cluster.ctl, "verify", "--history", cluster.key_file, status=2)
        assert "cannot write the history" in run(*cluster.ctl, "verify", "--history=/dev/full", status=2)
        assert "hash tag" in run(*cluster.ctl, "verify", "--prefix={a}", status=2)
        assert "use at most 115" in run(*cluster.ctl, "verify", "--duration=1d", "--rate=1000", status=2)
        reader = tmp_path / "reader.key"
        reader.write_text(run(HAYSTACKCTL, "key", "client", "--from", cluster.key_file, "--rights", "r"))
        assert "needs the rights r and w" in run(*cluster.ctl, "verify", "--key-file", reader, status=3)
        assert run(*cluster.ctl, "list") == ""


def test_partitions_that_split_off_during_a_run_are_tested(tmp_path):
    # A single node forwards nothing, so no reply tells a client of the split unless its key has moved.
    with Cluster(tmp_path, nodes=1, replicas=1, partitions=8) as cluster:
        with verify(cluster, rate=600) as (_, report):
            for partition in (1, 2, 1):
                run(*cluster.ctl, "split", partition, "--wait")
        assert report["result"] == "passed" and report["partitions"] == 11
        final_reads = {it["key"]: it["partition"] for it in report["history"] if it["client"] == 0}
        assert len(set(final_reads.values())) == 11
        for key, partition in final_reads.items():
            assert json.loads(run(*cluster.ctl, "where", key, "--json"))["group"] == partition
        assert run(*cluster.ctl, "list") == ""
