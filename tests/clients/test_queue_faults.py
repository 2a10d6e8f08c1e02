"""The checker of the suite `queues` notices what it is meant to."""

import pytest

from queue_faults.failover import has_failed
from queue_faults.load import LIBRARIES, Load


@pytest.mark.parametrize(
    ("reports", "fails"),
    [
        (["delivered 1-0 1", "settled 1-0 2", "delivered 2-0 3"], False),
        (["delivered 1-0 1", "settled 1-0 2", "delivered 1-0 3"], True),
        # Only the times count, since the reports of different workers arrive in any order.
        (["delivered 1-0 1", "settled 1-0 3", "delivered 1-0 2"], False),
        (["delivered 1-0 3", "settled 1-0 2", "settled 1-0 4", "delivered 1-0 1"], True),
    ],
)
def test_a_request_that_begins_after_the_xack_must_not_get_the_entry(tmp_path, reports, fails):
    load, output = Load(LIBRARIES["stream"], []), tmp_path / "output"
    output.write_text("\n".join(reports))
    load.record(None, output)
    assert bool(has_failed(load.counts())) == fails
