import os

import pytest

from daemons import run


@pytest.fixture
def cut():
    """A function that drops the packets from one daemon's address to another's, until the test ends."""
    assert os.environ.get("HAYSTACK_OWN_NETWORK"), "this changes the firewall: use `tests/run operator`"
    # Tests in other processes share the network namespace.
    table = f"inet test{os.getpid()}"
    run("nft", f"add table {table}; add chain {table} input {{ type filter hook input priority 0; }}")

    def drop(sender, receiver):
        source, destination = (address.split(":")[1] for address in (sender, receiver))
        run("nft", f"add rule {table} input udp sport {source} udp dport {destination} drop")

    yield drop
    run("nft", f"delete table {table}")
