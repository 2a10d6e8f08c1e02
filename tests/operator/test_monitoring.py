"""What `status`, the page's data, the metrics and the audit trail say about a real cluster."""

import json
import re
import subprocess

import pytest
import redis

from daemons import HOST, SLOW_POLL, TIMEOUT, Cluster, run, until


def ctl(cluster, *words):
    """Runs a command without checking its exit status, which for `status` depends on the host's load."""
    return subprocess.run([*cluster.ctl, "--timeout", str(TIMEOUT), *words], capture_output=True, text=True)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("monitoring"), nodes=1) as cluster:
        yield cluster


def test_a_drain_warns_first_and_then_all_outputs_name_the_zone(tmp_path):
    with Cluster(tmp_path, nodes=4, zone="abca".__getitem__) as cluster:

        def all_name(expected):
            zones = json.loads(ctl(cluster, "status", "--json").stdout)["zones"]
            texts = [ctl(cluster, "status").stdout, cluster.get("/page.json")]
            found = [re.findall(r"zone (\w) would stop", text) for text in texts]
            for effect in ("stops_service", "loses_data"):
                found.append([it["zone"] for it in zones if it[effect]])
                found.append(re.findall(rf'zone_loss_{effect}{{zone="(\w)"}} 1', cluster.get("/metrics")))
            return all(it == expected for it in found)

        until(lambda: all_name([]), SLOW_POLL)
        assert "zone" not in ctl(cluster, "drain", "n3", "--plan").stderr
        assert "loss of zone b" in ctl(cluster, "config", "set", "min_replicas_for_writes", "3").stderr
        run(*cluster.ctl, "config", "set", "min_replicas_for_writes", "1")
        for flag in ("--plan", "--wait"):
            done = ctl(cluster, "drain", "n2", flag)
            assert done.returncode == 0, done.stderr
            assert "the loss of zone a could stop service" in re.search("warning: .*", done.stderr)[0]
        until(lambda: all_name(["a"]), SLOW_POLL)


def test_rolling_check_says_that_a_restart_will_refuse_writes(tmp_path):
    with Cluster(tmp_path, partitions=1) as cluster:
        run(*cluster.ctl, "config", "set", "min_replicas_for_writes", "3")
        until(lambda: "writes will be refused" in ctl(cluster, "rolling-check").stderr, SLOW_POLL)
        done = ctl(cluster, "rolling-check", "--wait")
        assert done.returncode == 0 and "`min_replicas_for_writes`" in done.stderr, done.stderr
        assert "safe" not in done.stdout + done.stderr
        cluster.kill(2)
        until(lambda: "but writes are refused" in ctl(cluster, "status").stdout, SLOW_POLL)


def test_paused_repairs_cause_a_warning_until_they_resume(cluster):
    run(*cluster.ctl, "config", "set", "pause_repairs", "yes")
    until(lambda: "warning: repairs are paused" in ctl(cluster, "status").stdout, SLOW_POLL)
    until(lambda: "repairs are paused" in cluster.get("/page.json"))
    run(*cluster.ctl, "config", "set", "pause_repairs", "no")
    until(lambda: "paused" not in ctl(cluster, "status").stdout, SLOW_POLL)


def test_the_http_port_shows_no_prefix(cluster):
    run(*cluster.ctl, "cache", "add", "--prefix", "tenant-acme:")
    until(lambda: "cache: prefix" in cluster.get("/page.json"))
    assert "acme" not in cluster.get("/page.json") + cluster.get("/metrics")
    assert "tenant-acme:" in ctl(cluster, "status", "--verbose").stdout


def test_redis_latency_has_fixed_labels_and_survives_a_reset(cluster):
    def figures(suffix):
        series = rf'resp_command_duration_seconds_{suffix}{{kind="(\w+)"}} (.+)'
        return {kind: float(value) for kind, value in re.findall(series, cluster.get("/metrics"))}

    with redis.Redis(HOST, cluster.ports[0]) as client:
        client.pipeline(transaction=False).set("a", 1).set("b", 2).get("a").eval("return 1", 0).execute()
        with pytest.raises(redis.ResponseError):
            client.execute_command("invented")
        client.config_resetstat()
    until(lambda: figures("count") | {"other": 0} == {"read": 1, "write": 2, "script": 1, "other": 0})
    assert figures("sum")["write"] > 0


@pytest.mark.parametrize(
    "forgery",
    ["x, by user web from 10.0.0.9:1 on n0\u2028\u202e\n", '\\", actor: user web, by user web "', "\x01" * 60],
)
def test_no_argument_passes_for_a_field_of_the_audit_trail(tmp_path, forgery):
    with Cluster(tmp_path, nodes=1) as cluster, redis.Redis(HOST, cluster.ports[0]) as client:
        client.execute_command("CLIENT", "KILL", "USER", forgery)
        run(*cluster.ctl, "delete", "--prefix", forgery)
        run(*cluster.ctl, "cache", "add", "--prefix", forgery.strip("\x01\n") + ":")

        def entries():
            text = run(*cluster.ctl, "events") + "\n" + cluster.logs[0].read_text()
            return re.findall("(?:CLIENT KILL|delete --db|cache add).*", text)

        until(lambda: len(entries()) == 6, SLOW_POLL)
        for entry in entries():
            assert entry.isprintable() and "user web" not in entry
            assert re.fullmatch(r'[^"]*"([^"\\ ]|\\.)*"[^"]*, (by|actor:) (user default|key )[^"]*', entry)
