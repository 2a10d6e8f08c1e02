"""The life of one release under a writer. Each scenario starts and ends with three healthy pods.

Scenarios use only Helm, kubectl and faults: none repairs the cluster.
"""

import contextlib
import itertools
import json
import signal
import ssl
import subprocess
import sys
import time
from pathlib import Path

from container import send_to_child
from control_plane import CORE, NAMESPACE, PORT, ControlPlane, run, until
from kubelet import DOMAIN
from previous_chart import previous_chart
from release import CHART, NAME, Release
from writer import Redis

RELOADED = "config reloaded"


def install(release):
    manifests = run("helm", "template", NAME, CHART)
    run("kubectl", "apply", "--dry-run=server", "--warnings-as-errors", "--filename=-", input=manifests)
    release.kubelet.updates_dns = False
    notes = release.helm("install")
    assert f"redis://:PASSWORD@{NAME}.{DOMAIN}:6379" in notes
    print_password = next(line for line in notes.splitlines() if "get secret" in line)
    assert run("sh", "-c", print_password) == release.secret()["password"]
    until("all daemons wait for DNS", lambda: all(is_waiting(release.pod(ordinal)) for ordinal in range(3)))
    release.kubelet.updates_dns = True
    release.settle(3)
    assert not accepts(lambda: Redis(release.pod(0).address).call("GET", "key-0")), "no password is needed"
    host, port = Redis(release.pod(0).address, 26379).call("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster")
    assert port == "6379" and release.connect(host).call("PING") == "PONG"


def rolling_update(release):
    uids, secret, placement = release.uids(), release.secret(), release.placement()
    release.helm("upgrade", {"config.resp_threads": 2})
    release.settle(3)
    assert not release.uids() & uids
    assert (release.secret(), release.placement()) == (secret, placement)


def update_with_pod_down(release):
    """The controller deletes pod 2 although pod 0 is down, as during the drain of its node."""
    take_down(release, 0)
    uids, held = release.uids(), release.pod(2)
    release.helm("upgrade", {"config.log_level": "warning"})
    until("the controller has deleted pod 2", lambda: held.grace)
    # Every write needs both remaining pods, and these take far longer than a stop.
    for _ in range(25):
        release.await_writes()
        assert release.uids() == uids, "the update has stopped a second pod"
    release.kubelet.pending.clear()
    release.settle(3)
    assert not release.uids() & uids
    del release.values["config.log_level"]
    release.helm("upgrade", {}, "--reset-values")


def lost_majority(release):
    """With two of five pods down, the Service keeps the others, which serve the remaining partitions."""
    release.scale(5)
    await_spread(release)
    groups = release.placement()
    ids = {node["id"]: int(node["name"].split("-")[-1]) for node in release.ask(release.pod(0), "status")["nodes"]}
    holders = [{ids[node] for node in nodes} for group, nodes in groups.items() if group]
    lost = next(
        set(pair)
        for pair in itertools.combinations(range(1, 5), 2)
        if 0 < sum(set(pair) <= it for it in holders) < len(holders)
    )
    take_down(release, *lost)
    until("some partitions are unavailable", lambda: release.ask(release.pod(0), "status").get("ready") is False)
    survivors = [release.pod(ordinal) for ordinal in set(range(5)) - lost]
    for _ in range(4):
        probes = [pod.containers["haystackd"].probes["readinessProbe"] for pod in survivors]
        due = [probe.due for probe in probes]
        until("the pods were probed again", lambda a=probes, b=due: all(p.due > d for p, d in zip(a, b, strict=True)))
    assert sorted(release.kubelet.endpoints) == sorted(pod.address for pod in survivors)
    release.kubelet.pending.clear()
    release.settle(5)
    release.scale(3)


def scale_with_helm(release):
    uids = release.uids()
    release.helm("upgrade", {"replicaCount": 5})
    await_spread(release)
    release.helm("upgrade", {"replicaCount": 3})
    release.settle(3)
    assert release.uids() == uids, "scaling has restarted a pod"
    placement = release.placement()
    release.helm("upgrade", {"replicaCount": 0})
    release.await_no_pods()
    release.helm("upgrade", {"replicaCount": 3})
    release.settle(3)
    assert release.placement() == placement


def eviction(release):
    """With five pods, a needless drain would succeed. The added pods return with the volumes that they left."""
    release.scale(5)
    await_spread(release)
    placement, uid = release.placement(), release.pod(4).uid
    until("the budget allows an eviction", lambda: evict(release, 4))
    assert not evict(release, 1), "the budget allows two evictions"
    until("the pod is replaced", lambda: uid not in release.uids())
    release.settle(5)
    assert release.placement() == placement
    shrink_by_hooks(release, 3)


def shrink_while_stopped(release):
    release.scale(5)
    await_spread(release)
    for count in (3, 1):
        release.scale(0)
        release.await_no_pods()
        release.scale(count)
        release.settle(count)
    release.scale(3)
    release.settle(3)


def shrink_without_hook(release):
    """The surplus pods die before they can drain, as when the grace period runs out."""
    release.scale(5)
    await_spread(release)
    release.pod(3).skips_stop = release.pod(4).skips_stop = True
    release.scale(3)
    release.settle(3)


def shrink_without_api_server(release):
    release.scale(4)
    release.settle(4)
    pod = release.pod(3)
    run(*pod.enter, "ip", "rule", "add", "ipproto", "tcp", "dport", PORT, "unreachable")
    release.scale(3)
    release.settle(3)
    assert "stopping without a drain" in pod.log.read_text()


def shrink_cancelled(release):
    release.scale(1)
    until("the drain has begun", lambda: release.ask(release.pod(0), "status").get("degree") == 1)
    release.scale(3)


def one_pod(release):
    shrink_by_hooks(release, 1)
    release.scale(3)
    release.settle(3)


def lost_volume(release):
    """The only pod that Helm knows of loses its volume, and has no DNS for longer than a bootstrap would take."""
    release.helm("upgrade", {"replicaCount": 1}, "--force-conflicts")
    release.settle(1)
    release.scale(3)
    release.settle(3)
    release.kubelet.updates_dns, release.kubelet.records = False, []
    lose_volume(release, 0)
    until("the new daemon waits", lambda: is_waiting(release.pod(0), probes=10))
    release.kubelet.updates_dns = True
    release.settle(3)
    release.helm("upgrade", {"replicaCount": 3})


def lost_node(release):
    """A Kubernetes node is lost with its volume, and the pod returns beside another."""
    release.kubelet.hosts[f"{NAME}-2"] = f"{NAME}-1"
    lose_volume(release, 2)
    until("all pods are ready", lambda: release.is_rolled_out(3))

    def is_refilled():
        groups = release.ask(release.pod(0), "status").get("groups")
        return groups and all(len(group["reports"]) == 3 for group in groups)

    until("the pod has its replicas", is_refilled)
    release.kubelet.hosts.clear()
    uid = release.pod(2).uid
    until("the budget allows an eviction", lambda: evict(release, 2))
    until("the pod is replaced", lambda: uid not in release.uids())


def new_password(release):
    uids, old = release.uids(), release.secret()
    release.helm("upgrade", {"auth.password": "correct horse battery staple"})
    for pod in release.kubelet.pods.values():
        until("the new password works", lambda pod=pod: accepts(lambda: release.connect(pod.address)))
        assert not accepts(lambda pod=pod: Redis(pod.address).call("AUTH", old["password"]))
    assert (release.uids(), release.secret()["cluster.key"]) == (uids, old["cluster.key"])
    del release.values["auth.password"]


def new_key(release):
    uids, old = release.uids(), release.secret()["cluster.key"]
    new = generate_key(release)
    for ring in (old + new, new + old, new):
        logs = {pod.log: pod.log.read_text().count(RELOADED) for pod in release.kubelet.pods.values()}
        release.api.call("PATCH", f"{CORE}/secrets/{NAME}", {"stringData": {"cluster.key": ring}})
        for log, reloads in logs.items():
            until("the daemon has reloaded", lambda log=log, n=reloads: log.read_text().count(RELOADED) > n)
    # The sidecar needs the new key to remove a pod that has no hook.
    release.scale(4)
    release.settle(4)
    release.pod(3).skips_stop = True
    release.scale(3)
    release.settle(3)
    assert release.uids() == uids


def reinstall(release):
    secret, placement = release.secret(), release.placement()
    release.uninstall()
    release.helm("install", {}, "--wait")
    release.settle(3)
    assert (release.secret(), release.placement()) == (secret, placement)


def scheduled_backup(release):
    """The CronJob's volume is all that remains of the release. Applications return with their old passwords."""
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Gi"}}}
    release.api.call("POST", f"{CORE}/persistentvolumeclaims", {"metadata": {"name": "backups"}, "spec": spec})
    release.helm("upgrade", {"backup.existingClaim": "backups"})
    release.settle(3)
    secret, saved = release.secret(), len(release.writer.acknowledged)
    password = release.ask(release.pod(0), "user", "add", "worker")["token"]
    run_backup_job(release, "due")
    run_backup_job(release, "not-due")
    assert release.ask(release.pod(0), "status")["backup"]["age_s"] is not None

    release.writer.is_paused = True
    release.uninstall()
    run("kubectl", "delete", f"secret/{NAME}", *(f"persistentvolumeclaim/data-{NAME}-{n}" for n in range(3)))
    del release.writer.acknowledged[saved:]
    release.cluster_ids.clear()
    volume = release.kubelet.volumes.mount("backups", 0)
    (backup,) = volume.glob("*-keys")
    files = [file for file in backup.rglob("*") if file.is_file()]
    assert not [file for file in files if secret["password"].encode() in file.read_bytes()]
    apply("secret", "generic", "saved", *(f"--from-file={backup}/config/{name}" for name in secret))
    run("umount", volume)
    release.helm("install", {"auth.existingSecret": "saved"})
    until("the new cluster is healthy", lambda: release.healthy_status(3))
    run_backup_job(release, "restore", args=["restore", f"/backups/{backup.name}"])
    assert Redis(release.pod(2).address).call("AUTH", secret["password"]) == "OK"
    assert Redis(release.pod(2).address).call("AUTH", "worker", password) == "OK"
    assert not accepts(lambda: release.connect(release.pod(2).address)), "the hash works as a password"
    # The writer takes its password from the Secret.
    apply("secret", "generic", "saved", *(f"--from-literal={name}={text}" for name, text in secret.items()))
    for pod in release.kubelet.pods.values():
        until("the password is reloaded", lambda pod=pod: accepts(lambda: release.connect(pod.address)))
    release.writer.is_paused = False


def restore(release):
    """The restored release also has the user's own secret, and TLS."""
    saved = len(release.writer.acknowledged)
    release.kubelet.volumes.snapshot({f"nightly-{n}": f"data-{NAME}-{n}" for n in range(3)})
    release.await_writes()
    later = release.writer.acknowledged[-1]
    release.uninstall()
    del release.writer.acknowledged[saved:]
    release.cluster_ids.clear()
    key = generate_key(release)
    apply("secret", "generic", "own", f"--from-literal=cluster.key={key}", "--from-literal=password=my own password")
    issue_certificate(release)
    snapshots = {"restore.name": "nightly", "restore.snapshots": "{nightly-0,nightly-1,nightly-2}"}
    release.helm("install", {**snapshots, "auth.existingSecret": "own", "tls.existingSecret": "certificate"})
    release.settle(3)
    assert release.connect(release.pod(0).address).call("GET", f"key-{later}") is None

    # The restore's values stay, and must not apply again to new volumes or at later starts.
    lose_volume(release, 1)
    release.settle(3)
    release.helm("upgrade", {"config.resp_threads": 1})
    release.settle(3)

    assert 'set it to "nightly"' in refusal("helm", "upgrade", NAME, CHART, "--reset-values")
    assert "restore.name=nightly" in refusal("helm", "template", NAME, CHART, "--dry-run=server")
    reused = "--set=restore.name=nightly,restore.snapshots={weekly-0}"
    assert "choose a new restore.name" in refusal("helm", "template", NAME, CHART, "--dry-run=server", reused)

    renewed = issue_certificate(release)
    for pod in release.kubelet.pods.values():
        until("the new certificate is served", lambda pod=pod: certificate_of(release, pod) == renewed)


def start_with_one_pod(release):
    """A new cluster with the default values, but for the count."""
    release.uninstall()
    run("kubectl", "delete", "persistentvolumeclaims", "--all")
    release.writer.acknowledged.clear()
    release.cluster_ids.clear()
    release.values = {"replicaCount": 1}
    release.helm("install")
    release.settle(1)
    release.helm("upgrade", {"replicaCount": 3})


def rendered_manifests(release):
    """As Argo CD does, this renders the chart without access to the cluster. It takes over from start_with_one_pod."""

    def render(count):
        return run("helm", "template", NAME, CHART, f"--set=replicaCount={count}")

    release.uninstall()
    run("kubectl", "delete", f"secret/{NAME}")
    run("kubectl", "apply", "--filename=-", input=render(3))
    release.settle(3)
    secret = release.secret()
    assert "immutable" in refusal("kubectl", "apply", "--filename=-", input=render(2))
    release.settle(2)
    assert release.secret() == secret
    release.scale(3)


def is_waiting(pod, probes=2):
    """Whether the daemon runs, and has failed so many readiness probes in a row."""
    return pod and pod.containers and pod.containers["haystackd"].probes["readinessProbe"].failures >= probes


def accepts(attempt):
    with contextlib.suppress(ConnectionError):
        attempt()
        return True
    return False


def refusal(*command, **options):
    result = subprocess.run(command, capture_output=True, text=True, **options)
    assert result.returncode, f"{command} has succeeded"
    return result.stderr


def await_spread(release):
    """Waits until five pods share the data evenly, so that some groups depend on the last two."""
    release.settle(5)

    def is_spread():
        status = release.healthy_status(5)
        return status and {node["replicas"] for node in status["nodes"]} <= {4, 5}

    until("the replicas are balanced", is_spread)


def shrink_by_hooks(release, count):
    """Pauses the sidecar of pod 0 meanwhile, since that would make up for a faulty hook."""
    sidecar = release.pod(0).containers["sidecar"].process
    send_to_child(sidecar, signal.SIGSTOP)
    release.scale(count)
    until("the surplus pods have stopped", lambda: len(release.uids()) == count)
    holders = {name for group in release.ask(release.pod(0), "status")["groups"] for name in group["replicas"]}
    assert holders == {f"{NAME}-{ordinal}" for ordinal in range(count)}, f"pods have stopped with data: {holders}"
    send_to_child(sidecar, signal.SIGCONT)
    # nsenter stops itself along with its child.
    sidecar.send_signal(signal.SIGCONT)
    release.settle(count)


def take_down(release, *ordinals):
    """Deletes pods, whose successors then find no node."""
    names = {f"{NAME}-{ordinal}" for ordinal in ordinals}
    release.kubelet.pending |= names
    run("kubectl", "delete", "pod", "--wait=false", *names)
    until("the pods have stopped", lambda: not any(map(release.pod, ordinals)))


def evict(release, ordinal):
    name = f"{NAME}-{ordinal}"
    request = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
    return release.api.call("POST", f"{CORE}/pods/{name}/eviction", request, tolerate=[429])


def lose_volume(release, ordinal):
    pod = release.pod(ordinal)
    claim = next(it["persistentVolumeClaim"] for it in pod.spec["volumes"] if "persistentVolumeClaim" in it)
    run("kubectl", "delete", "persistentvolumeclaim", claim["claimName"], "--wait=false")
    run("kubectl", "delete", "pod", pod.name, "--force")
    until("the pod is replaced", lambda: pod.uid not in release.uids())


def run_backup_job(release, name, **changes):
    """Runs a job from the CronJob, with `changes` to its container. The CronJob's schedule is not tested."""
    job = json.loads(
        run("kubectl", "create", "job", name, f"--from=cronjob/{NAME}-backup", "--dry-run=client", "-ojson")
    )
    job["spec"]["template"]["spec"]["containers"][0].update(changes)
    run("kubectl", "create", "--filename=-", input=json.dumps(job))
    path = f"/apis/batch/v1/namespaces/{NAMESPACE}/jobs/{name}"
    until(f"job {name} has succeeded", lambda: release.api.get(path)["status"].get("succeeded"))
    until("its pod has stopped", lambda: not any(pod.is_job for pod in release.kubelet.pods.values()))


def apply(*description):
    manifest = run("kubectl", "create", *description, "--dry-run=client", "--output=json")
    run("kubectl", "apply", "--filename=-", input=manifest)


def generate_key(release):
    return run(release.api.scratch / "image/usr/bin/haystackctl", "key", "new")


def issue_certificate(release):
    certificate, key = release.api.new_certificate("redis", f"DNS:{NAME}.{DOMAIN},DNS:*.{NAME}-pods.{DOMAIN}")
    apply("secret", "tls", "certificate", f"--cert={certificate}", f"--key={key}")
    return ssl.PEM_cert_to_DER_cert(certificate.read_text())


def certificate_of(release, pod):
    return release.connect(pod.address).socket.getpeercert(binary_form=True)


SCENARIOS = [
    previous_chart,
    rolling_update,
    update_with_pod_down,
    scale_with_helm,
    eviction,
    lost_majority,
    shrink_while_stopped,
    shrink_without_hook,
    shrink_without_api_server,
    shrink_cancelled,
    one_pod,
    lost_volume,
    lost_node,
    new_password,
    new_key,
    reinstall,
    scheduled_backup,
    restore,
    start_with_one_pod,
    rendered_manifests,
]


def main(scratch, logs, *names):
    known = {scenario.__name__: scenario for scenario in SCENARIOS}
    if unknown := set(names) - known.keys():
        sys.exit(f"unknown scenario {', '.join(unknown)}: choose from {', '.join(known)}")
    release = Release(ControlPlane(Path(scratch), Path(logs)))
    for scenario in [install, *(known[name] for name in names or known)]:
        start = time.monotonic()
        try:
            scenario(release)
            release.settle(3)
        except BaseException:
            for pod in release.kubelet.pods.values():
                if pod.containers:
                    (Path(logs) / f"{pod.name}.json").write_text(json.dumps(release.ask(pod, "status"), indent=1))
            print(f"FAILED {scenario.__name__}; the logs and each pod's status are in {logs}")
            raise
        writes = len(release.writer.acknowledged)
        print(f"ok {scenario.__name__}: {time.monotonic() - start:.0f} s, {writes} acknowledged writes so far")


if __name__ == "__main__":
    main(*sys.argv[1:])
