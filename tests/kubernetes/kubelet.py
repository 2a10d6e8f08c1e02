"""A stand-in for the scheduler, the kubelet and cluster DNS. Each pod gets its own node, namespaces and address."""

import base64
import ipaddress
import itertools
import os
import shutil
import signal
import subprocess
import threading
import time
from pathlib import Path

from container import Container, child_of, send_to_child
from control_plane import ADDRESS, BRIDGE, CORE, NAMESPACE, background, run, until
from volumes import Volumes

PERIOD = 0.5
DOMAIN = f"{NAMESPACE}.svc.cluster.local"
HOSTS_BYTES = 2048


class Kubelet:
    def __init__(self, api, on_ready):
        self.api, self.on_ready, self.volumes = api, on_ready, Volumes(api)
        self.addresses = (str(ipaddress.ip_address(ADDRESS) + number) for number in itertools.count(1))
        # The pods by UID, and the ready addresses of the plain service.
        self.pods, self.endpoints = {}, []
        # While this is false, DNS keeps giving its old answers.
        self.updates_dns, self.records = True, []
        # The pods that share another's node, by name.
        self.hosts = {}
        # The names of the pods that find no node.
        self.pending = set()
        background(self.run)

    def run(self):
        while True:
            listed = {pod["metadata"]["uid"]: pod for pod in self.api.get(f"{CORE}/pods")["items"]}
            for uid, pod in self.pods.items():
                if uid not in listed:
                    pod.kill()
                elif "deletionTimestamp" in listed[uid]["metadata"]:
                    pod.grace = listed[uid]["metadata"]["deletionGracePeriodSeconds"]
            pods = {uid: pod for uid, pod in self.pods.items() if uid in listed or pod.thread.is_alive()}
            for uid, manifest in listed.items():
                if not manifest["spec"].get("nodeName"):
                    self.schedule(manifest)
                # A volume is attached to one pod at a time.
                elif all(pod.name != manifest["metadata"]["name"] for pod in pods.values()):
                    pods[uid] = Pod(self, manifest)
            self.pods = pods
            self.read_endpoints()
            time.sleep(PERIOD)

    def schedule(self, manifest):
        name = manifest["metadata"]["name"]
        if name in self.pending:
            return
        for volume in manifest["spec"]["volumes"]:
            if source := volume.get("persistentVolumeClaim"):
                claim = self.api.get(f"{CORE}/persistentvolumeclaims/{source['claimName']}")
                if not claim or "deletionTimestamp" in claim["metadata"]:
                    return
        node = {"name": f"node-of-{self.hosts.get(name, name)}"}
        self.api.call("POST", "/api/v1/nodes", {"metadata": node}, tolerate=[409])
        binding = {"metadata": {"name": name}, "target": node}
        self.api.call("POST", f"{CORE}/pods/{name}/binding", binding, tolerate=[404, 409])

    def read_endpoints(self):
        records, endpoints = [], []
        for part in self.api.get(f"/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices")["items"]:
            labels = part["metadata"]["labels"]
            for endpoint in filter(lambda it: it["conditions"]["ready"], part["endpoints"] or []):
                if "service.kubernetes.io/headless" in labels:
                    service = f"{labels['kubernetes.io/service-name']}.{DOMAIN}"
                    records += [
                        (name, endpoint["addresses"][0]) for name in (service, f"{endpoint['hostname']}.{service}")
                    ]
                else:
                    endpoints += endpoint["addresses"]
        self.endpoints = endpoints
        if self.updates_dns:
            self.records = records

    def pod(self, name):
        return next((pod for pod in self.pods.values() if pod.name == name), None)


class Pod:
    def __init__(self, kubelet, manifest):
        self.kubelet, self.api, self.manifest, self.spec = kubelet, kubelet.api, manifest, manifest["spec"]
        self.name, self.uid = manifest["metadata"]["name"], manifest["metadata"]["uid"]
        self.is_job = self.spec["restartPolicy"] == "Never"
        self.address, self.directory = next(kubelet.addresses), self.api.scratch / self.uid
        self.hosts, self.log = self.directory / "hosts", self.api.logs / f"{self.name}.log"
        self.volumes, self.projected, self.containers = {}, {}, {}
        # `grace` is set once the pod is being deleted.
        self.ready, self.grace, self.sandbox, self.killed = None, None, None, threading.Event()
        # A fault: the pod is killed as soon as it is deleted.
        self.skips_stop = False
        self.thread = background(self.run)

    def run(self):
        self.note(f"starts at {self.address}")
        self.directory.mkdir()
        self.create_sandbox()
        self.report(False)
        self.update_files()
        try:
            if self.is_job:
                self.run_job()
            else:
                self.run_containers()
        except Exception:
            if not self.killed.is_set():
                raise
        self.kill()
        self.sandbox.wait()
        self.note("has stopped")
        mounts = [line.split()[1] for line in Path("/proc/mounts").read_text().splitlines()]
        for path in [*filter(lambda path: path.startswith(str(self.directory)), reversed(mounts))]:
            run("umount", path)
        for path in filter(Path.is_mount, self.volumes.values()):
            run("umount", path)
        shutil.rmtree(self.directory)
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}}
        self.api.call("DELETE", f"{CORE}/pods/{self.name}", options, tolerate=[404, 409])

    def completes(self, spec):
        """Runs a container that must succeed. Returns false if the pod is deleted first."""
        process = Container(self, spec).process
        while process.poll() is None:
            if not self.keeps_running():
                return False
        assert process.returncode == 0, f"{self.name}/{spec['name']} exited with {process.returncode}"
        return True

    def run_job(self):
        (spec,) = self.spec["containers"]
        if self.completes(spec):
            self.api.call("PATCH", f"{CORE}/pods/{self.name}/status", {"status": {"phase": "Succeeded"}})

    def run_containers(self):
        if not all(map(self.completes, self.spec["initContainers"])):
            return
        self.containers = {spec["name"]: Container(self, spec) for spec in self.spec["containers"]}
        while self.keeps_running():
            self.report(all([container.is_ready() for container in self.containers.values()]))
        if not self.killed.is_set() and not self.skips_stop:
            self.note("is being deleted")
            deadline = time.monotonic() + self.grace
            stops = [background(lambda it=it: it.stop(deadline)) for it in self.containers.values()]
            for stop in stops:
                while stop.is_alive():
                    self.update_files()
                    stop.join(PERIOD)

    def keeps_running(self):
        self.update_files()
        return not self.killed.wait(PERIOD) and self.grace is None

    def kill(self):
        """Ends all processes of the pod at once."""
        self.killed.set()
        if self.sandbox:
            send_to_child(self.sandbox, signal.SIGKILL)

    def create_sandbox(self):
        assert (self.is_job or self.spec["shareProcessNamespace"]) and not self.spec["enableServiceLinks"]
        command = ["unshare", "--net", "--uts", "--pid", "--fork", "sleep", "infinity"]
        sandbox = subprocess.Popen(command, stderr=subprocess.DEVNULL)
        pause = until("the sandbox runs", lambda: child_of(sandbox))
        self.enter = ["nsenter", f"--target={pause}", "--net", "--uts", "--pid"]
        link = f"v{self.uid[:8]}"
        run(*f"ip link add {link} up master {BRIDGE} type veth peer name eth0 mtu 1400 netns {pause}".split())
        run("ip", "link", "set", link, "mtu", 1400)
        setup = f"link set lo up\nlink set eth0 up\naddress add {self.address}/16 dev eth0\n"
        run(*self.enter, "ip", "-batch", "-", input=setup)
        run(*self.enter, "hostname", self.spec.get("hostname", self.name))
        self.sandbox = sandbox

    def report(self, ready):
        if ready == self.ready:
            return
        if ready:
            self.kubelet.on_ready(self)
        self.note("is ready" if ready else "is not ready")
        status = {"phase": "Running", "podIP": self.address, "podIPs": [{"ip": self.address}]}
        since = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        status["conditions"] = [{"type": "Ready", "status": str(ready), "lastTransitionTime": since}]
        patch = {"metadata": {"uid": self.uid}, "status": status}
        self.api.call("PATCH", f"{CORE}/pods/{self.name}/status", patch, tolerate=[404, 409, 422])
        self.ready = ready

    def note(self, text):
        with open(self.log, "a") as log:
            print(f"{time.strftime('%X')} kubelet: {self.name} {text}", file=log)

    def field(self, path):
        """A value of the downward API."""
        if path.startswith("metadata.labels['"):
            return self.manifest["metadata"]["labels"].get(path.split("'")[1], "")
        section, name = path.split(".")
        return self.manifest[section][name]

    def update_files(self):
        # The kubelet lists the pod's own name, so that one never depends on DNS.
        own = self.name if self.is_job else f"{self.spec['hostname']}.{self.spec['subdomain']}.{DOMAIN}"
        records = [(own, self.address), *(record for record in self.kubelet.records if record[0] != own)]
        # A bind-mounted file cannot be replaced, and must never look empty.
        with open(os.open(self.hosts, os.O_WRONLY | os.O_CREAT, 0o644), "w") as hosts:
            hosts.write("".join(f"{address} {name}\n" for name, address in records).ljust(HOSTS_BYTES))
        for volume in self.spec["volumes"]:
            is_new = volume["name"] not in self.volumes
            if is_new:
                self.volumes[volume["name"]] = self.create_volume(volume)
            if source := volume.get("secret"):
                self.project(volume["name"], self.secret_files(source), source["defaultMode"])
            elif is_new and (source := volume.get("projected")):
                files = dict(file for part in source["sources"] for file in self.source_files(part))
                self.project(volume["name"], files, source["defaultMode"])

    def create_volume(self, volume):
        group = self.spec["securityContext"]["fsGroup"]
        if source := volume.get("persistentVolumeClaim"):
            return self.kubelet.volumes.mount(source["claimName"], group)
        assert volume.keys() <= {"name", "emptyDir", "secret", "projected"}, f"the stand-in does not know {volume}"
        path = self.directory / volume["name"]
        path.mkdir()
        os.chown(path, 0, group)
        path.chmod(0o2777)
        return path

    def secret_files(self, source):
        data = self.api.get(f"{CORE}/secrets/{source['secretName']}")["data"]
        return {item["path"]: base64.b64decode(data[item["key"]]) for item in source["items"]}

    def source_files(self, part):
        """The files of one source of a projected volume."""
        if source := part.get("secret"):
            data = self.api.get(f"{CORE}/secrets/{source['name']}")["data"]
            items = source.get("items") or [{"key": key, "path": key} for key in data]
            return [(item["path"], base64.b64decode(data[item["key"]])) for item in items]
        if token := part.get("serviceAccountToken"):
            request = {"spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": self.name}}}
            path = f"{CORE}/serviceaccounts/{self.spec['serviceAccountName']}/token"
            response = self.api.call("POST", path, request, tolerate=[404])
            return [(token["path"], response["status"]["token"].encode())] if response else []
        if source := part.get("configMap"):
            data = self.api.get(f"{CORE}/configmaps/{source['name']}")["data"]
            return [(item["path"], data[item["key"]].encode()) for item in source["items"]]
        items = part["downwardAPI"]["items"]
        return [(item["path"], self.field(item["fieldRef"]["fieldPath"]).encode()) for item in items]

    def project(self, volume, files, mode):
        """Replaces all files of a volume at once, through the same links as the kubelet."""
        if files == self.projected.get(volume):
            return
        self.projected[volume], directory = files, self.volumes[volume]
        version = directory / f"..{time.monotonic_ns()}"
        version.mkdir()
        for name, content in files.items():
            (version / name).write_bytes(content)
            (version / name).chmod(mode)
            if not (directory / name).is_symlink():
                (directory / name).symlink_to(f"..data/{name}")
        (directory / "..next").symlink_to(version.name)
        (directory / "..next").rename(directory / "..data")
