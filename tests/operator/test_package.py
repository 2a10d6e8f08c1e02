"""The alert rules and the shell completions."""

import re
from pathlib import Path

import pytest

from daemons import HAYSTACKCTL, HAYSTACKD, Cluster, certificate, run, until

HERE = Path(__file__).parent
RULES = (HERE / "../../tools/chart/files/alerts.yml").read_text()


def test_every_alert_fires_and_has_a_section():
    run("promtool", "test", "rules", HERE / "alerts.test.yml")
    alerts = re.findall(r"- alert: (\w+)", RULES)
    assert len(alerts) > 10
    assert re.findall(r'alertname="(\w+)"', (HERE / "alerts.test.yml").read_text()) == alerts
    sections = (HERE / "../../docs/operations/runbook.md").read_text().split("\n## Alerts\n")[1]
    assert re.findall(r"^#+ (\w+)", sections, re.MULTILINE) == alerts


@pytest.mark.parametrize(
    "target",
    [
        {"role": "database"},
        {"group": "production"},
        {"role": "leader", "group": "0", "reason": "unknown_key", "peer": "x", "process": "x", "kind": "x"},
    ],
)
def test_the_alerts_are_the_same_if_target_labels_collide_with_ours(tmp_path, target):
    def scrape(series):
        labels = re.sub(rf"\b({'|'.join(target)})=", r"exported_\1=", series[0])
        return labels + "".join(f',{name}="{value}"' for name, value in target.items())

    cases = re.sub(r"series: '\w+\{[^}]*", scrape, (HERE / "alerts.test.yml").read_text())
    (tmp_path / "alerts.yml").write_text(RULES)
    (tmp_path / "cases.yml").write_text(cases.replace("../../tools/chart/files/", ""))
    run("promtool", "test", "rules", tmp_path / "cases.yml")


def test_the_alerts_use_only_metrics_that_a_daemon_exports(tmp_path):
    with Cluster(tmp_path, **certificate(tmp_path)) as cluster:
        exported = set(re.findall(r"^haystack_\w+", cluster.get("/metrics"), re.MULTILINE))
    assert set(re.findall(r"haystack_\w+", RULES)) - exported == set()


@pytest.mark.parametrize(
    ("program", "words", "expected"),
    [
        (HAYSTACKCTL, "ver", "verify"),
        (HAYSTACKCTL, "verify --dur", "--duration"),
        (HAYSTACKCTL, "rolling-check --w", "--wait"),
        (HAYSTACKCTL, "completions z", "zsh"),
        (HAYSTACKCTL, "verify --v", ""),
        (HAYSTACKD, "dev --met", "--metrics-port"),
        (HAYSTACKD, "s", "storage"),
    ],
)
def test_bash_completes_commands_and_options(program, words, expected):
    script = f"""
        source <({program} completions bash)
        COMP_WORDS=({program.name} {words}) COMP_CWORD={len(words.split())}
        _{program.name} {program.name}
        echo "${{COMPREPLY[@]}}"
    """
    assert run("bash", "-c", script) == expected


def test_zsh_options_take_values_and_descriptions_run_no_commands():
    script = run(HAYSTACKCTL, "completions", "zsh")
    assert script.startswith("#compdef haystackctl") and "`" not in script
    assert re.search(r"'--history=\[.*\]: :_files'", script)


def test_a_peer_that_never_had_a_link_is_reported_as_down(tmp_path, cut):
    cluster = Cluster(tmp_path, nodes=4, spares=1)
    cut(cluster.addresses[0], cluster.addresses[3])
    cut(cluster.addresses[3], cluster.addresses[0])
    with cluster:
        cluster.start(3)
        until(lambda: "peer is alive" in cluster.logs[3].read_text())
        until(lambda: re.search(r'haystack_peer_up\{peer="n0".* 0', cluster.get("/metrics", node=3)))
