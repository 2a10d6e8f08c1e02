"""The Grafana dashboard's queries, in a real Prometheus that scrapes a real cluster."""

import json
import math
import re
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import redis

from daemons import HOST, SLOW_POLL, TIMEOUT, Cluster, background, reserve_ports, run, until

MONITORING = Path(__file__).parents[2] / "tools/chart/files"
DASHBOARD = json.loads((MONITORING / "dashboard.json").read_text())
QUERIES = {
    (panel["title"], target["refId"]): target for panel in DASHBOARD["panels"] for target in panel.get("targets", [])
}
# The package's scrape job, that of the chart's PodMonitor, and one whose targets have labels that collide with ours.
JOBS = {
    "haystack": lambda node: {},
    "prod/kv": lambda node: {"instance": f"kv-{node}", "pod": f"kv-{node}", "namespace": "prod"},
    "colliding": lambda node: {
        "role": "leader",
        "group": "0",
        "kind": "read",
        "version": "x",
        "peer": "x",
        "zone": "x",
    },
}


class Prometheus:
    def __init__(self, port: int, cluster: Cluster) -> None:
        self.cluster = cluster
        self.url = f"http://{HOST}:{port}/api/v1"

    def get(self, route: str, **parameters: str) -> Any:
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"{self.url}/{route}?{urllib.parse.urlencode(parameters)}", timeout=TIMEOUT) as response:
            return json.load(response)["data"]

    def query(self, target: dict[str, Any], job: str, instance: str = ".*") -> list[tuple[dict[str, str], float]]:
        """The series of a panel's query. NaN, which Grafana shows as a gap, does not count."""
        query = target["expr"].replace("$job", job).replace("$instance", instance).replace("$__rate_interval", "1m")
        series = ((it["metric"], float(it["value"][1])) for it in self.get("query", query=query)["result"])
        return [(labels, value) for labels, value in series if math.isfinite(value)]

    def choices(self, variable: str, job: str = "") -> list[str]:
        [query] = (it["query"] for it in DASHBOARD["templating"]["list"] if it["name"] == variable)
        selector, label = re.fullmatch(r"label_values\((.*), (\w+)\)", query.replace("$job", job)).groups()
        return self.get(f"label/{label}/values", **{"match[]": selector})


@contextmanager
def monitored_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Prometheus]:
    """A Prometheus that has seen traffic, a backup, a node that needs attention, and an alert."""
    directory = tmp_path_factory.mktemp("dashboard")
    with Cluster(directory, partitions=2, zone=str, value_limit=lambda node: "2MiB" if node else "1MiB") as cluster:
        (directory / "backup.conf").write_text(f'dir = "{tmp_path_factory.mktemp("backups")}"')
        run(*cluster.ctl, "backup", "--scheduled", directory / "backup.conf")
        scrape_configs = [
            {
                "job_name": job,
                "static_configs": [
                    {"targets": [f"{HOST}:{port}"], "labels": labels(node)}
                    for node, port in enumerate(cluster.metrics_ports)
                ],
            }
            for job, labels in JOBS.items()
        ]
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [str(MONITORING / "alerts.yml")],
            "scrape_configs": scrape_configs,
        }
        (directory / "prometheus.yml").write_text(json.dumps(config))
        port = reserve_ports()[0]
        flags = [f"--config.file={directory}/prometheus.yml", f"--storage.tsdb.path={directory}/tsdb"]
        with background("prometheus", *flags, f"--web.listen-address={HOST}:{port}"):
            server = Prometheus(port, cluster)
            client = redis.Redis(HOST, cluster.ports[0])

            def has_seen_everything() -> bool:
                client.set("key", "value")
                run(*cluster.ctl, "get", "key")
                client.mget("key", "missing")
                with pytest.raises(redis.ResponseError):
                    client.set("k" * 100_000, "refused")
                awaited = ["Firing alerts", "Nodes that need attention", "Age of the last good backup", "Hit ratio"]
                targets = [
                    QUERIES[title, "A"] for title in [*awaited, "Latency at the leaders", "Latency of Redis commands"]
                ]
                scraped = {"expr": 'count(count_over_time(haystack_ready{job="$job"}[1m]) > 2) == 3'}
                try:
                    return all(server.query(target, job) for target in [scraped, *targets] for job in JOBS)
                except OSError:
                    # Prometheus is still starting.
                    return False

            until(has_seen_everything, SLOW_POLL)
            yield server


@pytest.fixture(scope="module")
def prometheus(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Prometheus]:
    with monitored_cluster(tmp_path_factory) as server:
        yield server


@pytest.mark.parametrize("job", JOBS)
def test_each_query_returns_data_with_the_labels_of_its_legend(prometheus: Prometheus, job: str) -> None:
    for name, target in QUERIES.items():
        assert not re.search(r"\b(vector|absent)\(", target["expr"]), name
        series = prometheus.query(target, job)
        assert series, name
        legend = re.findall(r"{{(\w+)}}", target.get("legendFormat", ""))
        assert len({tuple(labels[label] for label in legend) for labels, _ in series}) == len(series), name


@pytest.mark.parametrize("job", JOBS)
def test_a_cluster_is_counted_once_whatever_else_prometheus_scrapes(prometheus: Prometheus, job: str) -> None:
    expected = {
        "Nodes ready": 3,
        "Nodes down or not ready": 0,
        "Partitions short of replicas": 0,
        "Nodes refusing writes": 0,
        "Keys": 1,
        "Versions": 3,
        "Partitions led": 2,
    }
    found = {title: sum(value for _, value in prometheus.query(QUERIES[title, "A"], job)) for title in expected}
    assert found == expected


def test_the_variables_select_a_cluster_and_its_nodes(prometheus: Prometheus) -> None:
    assert prometheus.choices("job") == sorted(JOBS)
    assert prometheus.choices("instance", "prod/kv") == ["kv-0", "kv-1", "kv-2"]
    for name, target in QUERIES.items():
        assert {labels.get("instance") for labels, _ in prometheus.query(target, "prod/kv", "kv-1")} <= {"kv-1", None}
        assert not prometheus.query(target, "another"), name
    assert {panel["datasource"]["uid"] for panel in DASHBOARD["panels"] if "targets" in panel} == {"${datasource}"}


def test_a_panel_without_data_claims_nothing() -> None:
    for panel in DASHBOARD["panels"]:
        defaults = panel.get("fieldConfig", {}).get("defaults", {})
        assert defaults.get("noValue", "Unknown").startswith(("Unknown", "None reported")), panel["title"]
        # Grafana shows a missing value in the color of the first step.
        assert "thresholds" not in defaults or defaults["thresholds"]["steps"][0]["color"] != "green", panel["title"]


def test_an_outage_shows_no_green_count_and_keeps_the_backup(tmp_path_factory: pytest.TempPathFactory) -> None:
    with monitored_cluster(tmp_path_factory) as server:

        def values(title: str) -> list[float]:
            return [value for job in JOBS for _, value in server.query(QUERIES[title, "A"], job)]

        def is_green(panel: dict[str, Any]) -> bool:
            base, *steps = panel["fieldConfig"]["defaults"]["thresholds"]["steps"]
            reached = ([base, *(it for it in steps if it["value"] <= value)] for value in values(panel["title"]))
            return any(it[-1]["color"] == "green" for it in reached)

        counts = [it for it in DASHBOARD["panels"] if it["type"] == "stat" and "backup" not in it["title"]]
        server.cluster.kill(1)
        server.cluster.kill(2)
        until(lambda: values("Partitions short of replicas") == [2] * len(JOBS), SLOW_POLL)
        until(lambda: not any(map(is_green, counts)), SLOW_POLL)
        assert values("Keys") == [1] * len(JOBS)

        server.cluster.kill(0)
        until(lambda: not values("Versions"), SLOW_POLL)
        assert not any(map(is_green, counts))
        assert values("Nodes ready") == [0] * len(JOBS)
        assert len(values("Age of the last good backup")) == len(JOBS)
