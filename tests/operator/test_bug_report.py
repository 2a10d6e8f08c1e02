"""`haystackctl bug-report`, with real daemons that log to a real journal."""

import os
import re
import socket
import subprocess
from pathlib import Path
from signal import SIGHUP

import pytest
import redis

from daemons import HAYSTACKCTL, HAYSTACKD, HOST, SLOW_POLL, Cluster, background, in_own_network, run, until

# Every planted secret, and every piece of data, contains this.
PLANTED = "planted"


def bug_report(directory: Path, *flags: str | Path) -> dict[str, str]:
    """The parts of a report by their titles, after a search of it for secrets and data."""
    file = directory.parent / "report.txt"
    run(HAYSTACKCTL, "bug-report", file, "--dir", directory, *flags)
    text = file.read_text()
    assert file.stat().st_mode & 0o777 == 0o600
    assert "Name a new file" in run(HAYSTACKCTL, "bug-report", file, "--dir", directory, status=2)
    file.unlink()
    assert [line for line in text.splitlines() if PLANTED in line.lower()] == []
    for name in ["cluster.key", "admin.key", "ca.key", "redis.pem", "users", "token"]:
        secrets = re.findall(r"[\w+/-]{24,}", (directory / name).read_text())
        assert secrets and not any(secret in text for secret in secrets), name
    _, *parts = re.split(r"^==== (.*) ====\n", text.replace(f"{directory}/", ""), flags=re.MULTILINE)
    return dict(zip(parts[::2], parts[1::2], strict=True))


def journal() -> str:
    return run("journalctl", "--quiet", "--all", "--identifier=haystackd")


def log_as_systemd(**fields: str) -> None:
    """This process is PID 1 of its namespace, so its journal takes it for systemd."""
    fields |= {"SYSLOG_IDENTIFIER": "systemd", "UNIT": "haystackd@instance-1.service"}
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        entry = "".join(f"{name}={value}\n" for name, value in fields.items())
        sender.sendto(entry.encode(), "/run/systemd/journal/socket")


def plant(cluster: Cluster, directory: Path) -> None:
    """Puts data and secrets wherever a user can, and checks that those in the status and the logs have arrived."""
    ctl = cluster.ctl
    log_as_systemd(MESSAGE="Ignoring invalid environment assignment: planted-variable")
    log_as_systemd(MESSAGE="Main process exited", MESSAGE_ID="98e322203f7a4ed290d09fe03c09fe15")
    (directory / "token").write_text(run(*ctl, "user", "add", "planted-user", "--prefix", "planted-scope"))
    run(*ctl, "cache", "add", "--prefix", "planted-cache")
    tls = {"ssl": True, "ssl_ca_certs": str(directory / "ca.crt"), "client_name": "planted-client"}
    client = redis.Redis(HOST, cluster.ports[0], password="planted-password", **tls)
    client.config_set("slowlog-log-slower-than", 0)
    client.hset("planted-key", "planted-field", "planted-value")
    client.eval("redis.log(redis.LOG_WARNING, 'planted-script')", 0)
    for refused in [("SET", "planted" * 20_000, "value"), ("AUTH", "planted-name", "planted-guess")]:
        with pytest.raises(redis.RedisError):
            client.execute_command(*refused)
    backups = directory.parent / "backups"
    (directory / "backup.conf").write_text(
        f'dir = "{backups}"\ncopy = ["planted-program", "planted-token", "{{path}}"]'
    )
    subprocess.run([*ctl, "backup", "--scheduled", directory / "backup.conf"])

    for node, process in enumerate(cluster.processes):
        config = directory / f"n{node}.toml"
        valid = config.read_text()
        config.write_text(valid + f'log_level = "planted-level-{node}"\n')
        process.send_signal(SIGHUP)
        until(lambda node=node: f"planted-level-{node}" in journal(), SLOW_POLL)
        run("systemd-cat", "--identifier=haystackd", HAYSTACKD, "run", "--config", config, status=78)
        config.write_text(valid)

    def status() -> str:
        return subprocess.run([*ctl, "status", "--verbose"], capture_output=True, text=True).stdout

    until(lambda: all(f"planted-{it}" in status() for it in ["cache", "first", "program"]), SLOW_POLL)
    assert "planted-user" in run(*ctl, "events")


def report_through_an_outage(path: str) -> None:
    directory = Path(path) / "config"
    run("ip", "link", "set", "lo", "up")
    for private in ["/run", "/var/log"]:
        run("mount", "-t", "tmpfs", "tmpfs", private)
    tls = Path(path) / "tls"
    run(HAYSTACKCTL, "init", "--redis", HOST, "--dir", tls, "--password-file", "-", input="planted-password")
    settings = {"resp_users": "users", "resp_tls_cert": "redis.pem", "resp_tls_key": "redis.pem"}
    cluster = Cluster(directory, caches=["0:planted-first"], **settings)
    for name in ["users", "redis.pem", "ca.crt", "ca.key"]:
        (tls / name).rename(directory / name)
    (directory / "haystackd.toml").unlink()
    # A daemon speaks the journal's protocol if this names its standard error.
    cluster.logs = [Path(path) / "stderr"] * 3
    cluster.logs[0].touch()
    os.environ["JOURNAL_STREAM"] = f"{cluster.logs[0].stat().st_dev}:{cluster.logs[0].stat().st_ino}"

    with background("/lib/systemd/systemd-journald"):
        until(Path("/run/systemd/journal/stdout").exists)
        with cluster:
            plant(cluster, directory)
            parts = bug_report(directory, *cluster.ctl[1:])
            assert [title for title, text in parts.items() if text.startswith("not collected")] == []
            assert "Main process exited" in parts["Journal of systemd"]
            assert run(HAYSTACKD, "--version") in parts["Versions"] and "MemTotal" in parts["Host"]
            assert "3 of 3 nodes up" in parts["Status"] and '"counters"' in parts["Status"]
            assert "auto_split = yes" in parts["Cluster settings"]
            assert "coordinator" in parts["Events"] and "user (omitted)" in parts["Events"]
            assert re.search(r"peer is alive, .*peer: n1", parts["Journal of the daemons"])
            assert "error: (omitted)" in parts["Journal of the daemons"]
            assert 'resp_timeout = "2700ms"' in parts["Config from n0.toml"]
            assert "data/manifest" in parts["Files in n0"]
            assert "haystack_ready 1" in parts["Readiness and metrics of the daemon from n0.toml"]

            cluster.kill(1)
            cluster.kill(2)
            until(lambda: cluster.probe("/readyz", 0) == 503)
            parts = bug_report(directory, *cluster.ctl[1:], "--timeout", "5s")
            assert '"health": "unavailable"' in parts["Status"] and "coordinator" in parts["Events"]
            assert "haystack_ready 0" in parts["Readiness and metrics of the daemon from n0.toml"]
            assert parts["Readiness and metrics of the daemon from n1.toml"].startswith("not collected")

        with (directory / "n0.toml").open("a") as config:
            config.write('requirepass = "planted-setting"\n')
        (directory / "n1.toml").write_text("planted-syntax")
        parts = bug_report(
            directory, "--connect", cluster.addresses[0], "--timeout", "2s", "--key-file", directory / "missing"
        )
        assert parts["Status"].startswith("not collected") and parts["Config from n1.toml"].startswith("not collected")
        assert 'name = "n0"' in parts["Config from n0.toml"] and "data/manifest" in parts["Files in n0"]
        assert "peer is alive" in parts["Journal of the daemons"]


def test_a_report_has_no_secrets_or_data_and_works_through_an_outage(tmp_path: Path) -> None:
    in_own_network(report_through_an_outage, str(tmp_path))
