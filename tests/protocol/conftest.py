import pytest

from daemons import Cluster


@pytest.fixture(scope="module", params=["unsealed", "sealed"])
def cluster(request, tmp_path_factory):
    """Three daemons, first without a key and then with the cluster key in `cluster.key_file`."""
    settings = {} if request.param == "sealed" else {"key_file": None}
    with Cluster(tmp_path_factory.mktemp(request.param), partitions=4, **settings) as cluster:
        yield cluster
