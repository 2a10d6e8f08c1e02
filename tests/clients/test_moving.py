"""Job queues move in from a real Redis under load."""

import pytest

from daemons import HOST, reserve_ports
from moving import following, server
from queue_faults.load import LIBRARIES, Load, drain

JOBS = 400


@pytest.mark.parametrize("name", ["sidekiq", "bullmq"])
def test_a_queue_moves_with_no_job_lost_or_repeated(cluster, tmp_path, name):
    library, port = LIBRARIES[name], reserve_ports()[0]
    if name == "bullmq":
        # A busy host must not let a job's lock expire, since the job would then run twice.
        library = library._replace(worker=f"{library.worker} 600")
    with server("redis-server", tmp_path, port) as source, Load(library, [{"host": HOST, "port": port}]) as before:
        before.await_ready()
        before.limit = 2 * JOBS
        before.await_acknowledged(JOBS // 4)
        with following(cluster, port) as follower:
            follower.await_ready()
            # Jobs arrive faster than the worker takes them, so some are waiting at the cue.
            before.limit = len(before.acknowledged) + JOBS
            before.await_acknowledged(before.limit)
            before.stop()
            follower.finish()
        waiting = library.unfinished(source)
    assert waiting > 0 and len(before.runs) > 0

    with Load(library, [{"host": HOST, "port": cluster.ports[0]}], first=before.offered + 1) as after:
        with after.lock:
            after.acknowledged |= before.acknowledged
            after.runs += before.runs
            after.limit = len(after.acknowledged) + JOBS // 4
        after.await_acknowledged(after.limit)
        drain([after])
        after.stop()
    counts = after.counts()
    print(f"{waiting} jobs were waiting at the cue:", counts)
    assert (counts["Lost"], counts["Duplicated"], before.errors + after.errors) == (0, 0, 0)
