"""One release of the chart as its user sees it, and what must hold after every change."""

import base64
import json
import subprocess

from control_plane import CORE, NAMESPACE, run, until
from kubelet import DOMAIN, Kubelet
from writer import Redis, Writer

NAME = "haystack"
CHART = "tools/chart"


class Release:
    def __init__(self, api):
        self.api, self.cluster_ids = api, set()
        # With several partitions, each pod has replicas that the others need.
        self.values = {"config.partitions": 8, "persistence.size": "2Gi"}
        self.kubelet = Kubelet(api, self.check_cluster_id)
        self.writer = Writer(lambda: self.kubelet.endpoints, self.connect)

    def helm(self, action, values=None, *flags):
        self.values.update(values or {})
        options = [f"--set={key}={value}" for key, value in self.values.items()]
        return run("helm", action, NAME, CHART, *options, *flags)

    def scale(self, count):
        run("kubectl", "scale", f"statefulset/{NAME}", f"--replicas={count}")

    def uninstall(self):
        run("helm", "uninstall", NAME)
        self.await_no_pods()

    def await_no_pods(self):
        until("all pods have stopped", lambda: not self.kubelet.pods and not self.kubelet.endpoints)

    def pod(self, ordinal):
        return self.kubelet.pod(f"{NAME}-{ordinal}")

    def uids(self):
        return set(self.kubelet.pods)

    def secret(self):
        data = self.api.get(f"{CORE}/secrets/{self.values.get('auth.existingSecret', NAME)}")["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    def connect(self, address):
        tls = self.api.tls if "tls.existingSecret" in self.values else None
        connection = Redis(address, tls=tls, name=f"{NAME}.{DOMAIN}")
        connection.call("AUTH", self.secret()["password"])
        return connection

    def ask(self, pod, *command):
        """The output of haystackctl in a pod, or an empty object."""
        container = pod.containers["haystackd"]
        words = container.command(["haystackctl", "--json", *command])
        return json.loads(subprocess.run(words, env=container.environment, capture_output=True).stdout or "{}")

    def check_cluster_id(self, pod):
        """Runs before a pod is reported ready."""
        members = self.ask(pod, "members")
        assert members.get("cluster"), f"{pod.name} is ready without a cluster: {members}"
        self.cluster_ids.add(members["cluster"])
        assert len(self.cluster_ids) == 1, f"{pod.name} is ready in a second cluster: {self.cluster_ids}"

    def is_rolled_out(self, count):
        stateful_set = self.api.get(f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/{NAME}")
        status, pods = stateful_set["status"], self.kubelet.pods.values()
        return (
            status.get("observedGeneration") == stateful_set["metadata"]["generation"]
            and stateful_set["spec"]["replicas"] == status.get("updatedReplicas") == len(pods) == count
            and all(pod.ready and pod.grace is None and not pod.killed.is_set() for pod in pods)
        )

    def healthy_status(self, count):
        status = self.is_rolled_out(count) and self.ask(self.pod(0), "status")
        if not status or status.get("health") != "ok":
            return None
        nodes = sorted((node["name"], node["host"], node["state"], node["durable"]) for node in status["nodes"])
        is_complete = nodes == [(f"{NAME}-{n}", f"node-of-{NAME}-{n}", "up", True) for n in range(count)]
        is_still = status["plans"] and not status["plans"]["open"]
        return status if is_complete and is_still and status["degree"] == min(3, count) else None

    def settle(self, count):
        """Waits until `count` pods are a healthy cluster that takes writes, and checks all earlier ones."""
        until(f"{count} pods are a healthy cluster", lambda: self.healthy_status(count))
        self.await_writes()
        for pod in self.kubelet.pods.values():
            self.check_cluster_id(pod)
        self.writer.check(self.connect(self.pod(count - 1).address))

    def await_writes(self):
        written = len(self.writer.acknowledged)
        until("writes are acknowledged", lambda: len(self.writer.acknowledged) > written + 20)

    def placement(self):
        """The IDs of the nodes that hold each group."""
        groups = until("the cluster is healthy", lambda: self.healthy_status(len(self.kubelet.pods)))["groups"]
        return {group["group"]: {report["id"] for report in group["reports"]} for group in groups}
