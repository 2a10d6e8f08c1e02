"""redis_exporter with its Grafana dashboard, and the key statistics of redis-cli."""

import re
import socket
import subprocess
import urllib.request

import pytest
import redis

from daemons import HOST, TIMEOUT, reserve_ports, run, until

# The metrics that the exporter's dashboard plots.
POSITIVE = """
    commands_duration_seconds_total commands_total connected_clients db_keys db_keys_expiring keyspace_hits_total
    keyspace_misses_total memory_max_bytes memory_used_bytes net_input_bytes_total net_output_bytes_total up
"""
PRESENT = "blocked_clients evicted_keys_total expired_keys_total uptime_in_seconds"


@pytest.fixture
def port(cluster):
    """A daemon's port. Database 5 has one key of each type."""
    client = redis.Redis(HOST, cluster.ports[0], db=5)
    client.set("string", "x" * 1000, ex=1000)
    client.hset("hash", "field", "value")
    client.rpush("list", *range(100))
    client.sadd("set", "member")
    client.zadd("zset", {"member": 1})
    client.xadd("stream", {"field": "value"})
    client.mget("string", "absent")
    yield cluster.ports[0]
    client.flushdb()


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


def test_exporter_has_the_metrics_of_its_dashboard(port):
    web = reserve_ports()[0]
    flags = [f"-redis.addr={HOST}:{port}", f"-web.listen-address={HOST}:{web}", "-check-keys=db5=l*"]
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def scrape():
        with direct.open(f"http://{HOST}:{web}/metrics", timeout=TIMEOUT) as page:
            return page.read().decode()

    with subprocess.Popen(["prometheus-redis-exporter", *flags], stderr=subprocess.PIPE, text=True) as exporter:
        try:
            until(lambda: is_listening(web) and 'redis_db_keys{db="db5"} 6\n' in scrape())
            page = scrape()
        finally:
            exporter.terminate()
        assert "level=error" not in exporter.stderr.read()
    samples = re.findall(r"^redis_(\w+).* (\S+)$", page, re.MULTILINE)
    assert {name for name, value in samples if float(value) > 0} >= set(POSITIVE.split())
    assert {name for name, _ in samples} >= set(PRESENT.split())
    assert 'redis_key_size{db="db5",key="list"} 100\n' in page


@pytest.mark.parametrize("flag", ["--bigkeys", "--memkeys"])
def test_cli_finds_the_biggest_key_of_each_type(port, flag):
    summary = run("redis-cli", "-p", port, "-n", 5, flag).split("summary")[1]
    assert "Sampled 6 keys" in summary
    assert len(re.findall(r"Biggest +(\w+) found \W+\1\W+ has [1-9]", summary)) == 6, summary
