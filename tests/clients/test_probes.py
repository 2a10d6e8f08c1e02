"""What libraries send to find out about a server gets true answers, and raises no alert on any port."""

import re
from pathlib import Path

import redis

from daemons import HAYSTACKD, HOST, Cluster, run, until
from go_redis import Connection, code

RULES = Path(__file__).parents[2] / "tools/chart/files/alerts.yml"
PROBES = """
    ping; hello; hello 4; echo tracer; select 0; readonly; role; time; lastsave; wait 0 0; waitaof 0 0 0; acl whoami;
    sentinel masters; sentinel get-master-addr-by-name mymaster; cluster nodes; cluster info; cluster slots;
    cluster shards; cluster links; cluster myshardid; client id; client setname app; client setinfo lib-name other;
    client capa redirect; client tracking on; client maint_notifications on moving-endpoint-type none; client info;
    config get timeout; config get replica-read-only; config get notify-keyspace-events; config set save 60;
    info replication; info server; command; command docs; module list; function list; ft._list; debug help;
    memory doctor; commandlog len slow; latency latest; script exists 0; get __Booksleeve_TieBreak; fcall
"""


def alerting_refusals(cluster):
    """The sum of the series that the shipped rule watches. No other rule uses a metric of Redis requests."""
    rules = RULES.read_text()
    assert set(re.findall(r"haystack_resp_\w+_total", rules)) == {"haystack_resp_refused_total"}
    (exempt,) = re.findall(r'haystack_resp_refused_total{limit!="(\w+)"}', rules)
    series = re.findall(r'^haystack_resp_refused_total{limit="(\w+)"} (\d+)', cluster.get("/metrics"), re.M)
    return sum(int(count) for limit, count in series if limit != exempt)


def test_a_refused_request_raises_an_alert_unless_it_is_a_probe(tmp_path):
    token = run(HAYSTACKD, "user", "add", "app", "--prefix", "app/", "--file", tmp_path / "users")
    with Cluster(tmp_path, nodes=1, cluster_ports=1, resp_users="users") as cluster:
        for port in cluster.sentinel_ports[0], cluster.cluster_ports[0], cluster.ports[0]:
            connection, probes = Connection(port), PROBES.split(";")
            connection.ask([*probes, f"auth app {token}", *probes])
        assert alerting_refusals(cluster) == 0
        assert "request was refused" not in cluster.logs[0].read_text()

        assert [code(it) for it in connection.ask(["swapdb 0 1", "dump app/k", "bgsave"])] == ["ERR"] * 3
        assert alerting_refusals(cluster) == 3


def test_the_run_id_changes_with_a_restart_and_sentinel_reports_it(tmp_path):
    with Cluster(tmp_path, nodes=1) as cluster:

        def run_id():
            with redis.Redis(HOST, cluster.ports[0]) as client:
                info = client.info("server")
            assert info["process_id"] == cluster.processes[0].pid
            with redis.Redis(HOST, cluster.sentinel_ports[0]) as sentinel:
                assert sentinel.sentinel_master("mymaster")["runid"] == info["run_id"]
            return info["run_id"]

        before = run_id()
        assert run_id() == before
        cluster.kill(0)
        cluster.start(0)
        until(lambda: "accepting Redis clients" in cluster.logs[0].read_text())
        assert run_id() != before


def test_redis_py_parses_the_replies_of_inspection(tmp_path):
    with Cluster(tmp_path, nodes=1) as cluster, redis.Redis(HOST, cluster.ports[0], decode_responses=True) as client:
        with client.monitor() as monitor:
            client.set("key", 'a "b"')
            line = next(it for it in monitor.listen() if it["command"].startswith("SET"))
        assert (line["db"], line["client_address"], line["command"]) == (0, HOST, 'SET key a "b"')
        assert abs(client.lastsave().timestamp() - line["time"]) < 600
        assert client.waitaof(1, 0, 0) == [1, 0]
        assert (client.acl_users(), client.module_list(), client.function_list()) == (["default"], [], [])
        until(lambda: client.info("cpu")["used_cpu_user"] > 0)
