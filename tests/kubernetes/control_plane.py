"""A real etcd, API server and controller manager, on a bridge in the test's own network namespace."""

import json
import os
import secrets
import ssl
import subprocess
import threading
import time
import traceback
import urllib.error
import urllib.request

ADDRESS = "10.77.0.1"
PORT = 6443
BRIDGE = "pods"
NAMESPACE = "queues"
CORE = f"/api/v1/namespaces/{NAMESPACE}"
# Only a test that is about to fail waits this long.
WAIT_MAX = 240
CONTROLLERS = (
    "statefulset,job,serviceaccount,disruption,garbagecollector,endpointslice,root-ca-cert-publisher,pvc-protection"
)

# What the background threads found wrong. Every wait fails once there is an entry.
violations = []


def run(*command, **options):
    """Runs a command that must succeed, and returns its output."""
    result = subprocess.run([str(word) for word in command], capture_output=True, text=True, **options)
    assert result.returncode == 0, f"{' '.join(result.args)}: {result.stdout}{result.stderr}"
    return result.stdout


def background(function):
    def guarded():
        try:
            function()
        except Exception:
            violations.append(traceback.format_exc())

    thread = threading.Thread(target=guarded, daemon=True)
    thread.start()
    return thread


def until(what, check):
    """Polls until `check` returns a true value, and returns that."""
    deadline = time.monotonic() + WAIT_MAX
    while True:
        assert not violations, violations[0]
        if result := check():
            return result
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.5)


class ControlPlane:
    def __init__(self, scratch, logs):
        self.scratch, self.logs, self.token = scratch, logs, secrets.token_hex()
        run("ip", "link", "set", "lo", "up")
        # A bridge without an address of its own changes it whenever a port comes or goes.
        run("ip", "link", "add", BRIDGE, "address", "02:00:00:00:00:01", "up", "type", "bridge")
        run("ip", "address", "add", f"{ADDRESS}/16", "dev", BRIDGE)
        self.authority = scratch / "ca.crt"
        self.new_certificate("ca")
        self.start_api_server()
        os.environ.update(KUBECONFIG=str(scratch / "kubeconfig"), HOME=str(scratch), no_proxy="*", NO_PROXY="*")
        for setting in (
            f"set-cluster test --server=https://{ADDRESS}:{PORT} --certificate-authority={self.authority}",
            f"set-credentials admin --token={self.token}",
            f"set-context test --cluster=test --user=admin --namespace={NAMESPACE}",
            "use-context test",
        ):
            run("kubectl", "config", *setting.split())
        self.tls = ssl.create_default_context(cafile=self.authority)
        until("the API server is ready", self.is_ready)
        self.start(
            f"kube-controller-manager --kubeconfig={scratch}/kubeconfig --leader-elect=false --secure-port=0"
            f" --controllers={CONTROLLERS} --root-ca-file={self.authority}"
        )
        labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
        self.call("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE, "labels": labels}})
        until("the controllers run", lambda: self.get(f"{CORE}/configmaps/kube-root-ca.crt"))

    def start_api_server(self):
        certificate, key = self.new_certificate("api", f"IP:{ADDRESS}")
        (self.scratch / "tokens").write_text(f"{self.token},admin,admin,system:masters\n")
        self.start(f"etcd --data-dir={self.scratch}/etcd --unsafe-no-fsync")
        self.start(
            f"kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address={ADDRESS} --secure-port={PORT}"
            f" --tls-cert-file={certificate} --tls-private-key-file={key} --token-auth-file={self.scratch}/tokens"
            f" --authorization-mode=RBAC --service-cluster-ip-range=10.78.0.0/24 --service-account-issuer=test"
            f" --service-account-key-file={key} --service-account-signing-key-file={key}"
        )

    def start(self, command):
        with open(self.logs / f"{command.split()[0]}.log", "w") as log:
            subprocess.Popen(command.split(), stdout=log, stderr=log)

    def new_certificate(self, name, subjects=None):
        """Creates the authority or, given subjects, a certificate from it. Returns the certificate and its key."""
        certificate, key = self.scratch / f"{name}.crt", self.scratch / f"{name}.key"
        command = f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN={name} -out {certificate} -keyout {key}"
        if subjects:
            command += f" -CA {self.authority} -CAkey {self.scratch}/ca.key"
            command += f" -addext subjectAltName={subjects} -addext basicConstraints=CA:FALSE"
        run(*command.split())
        return certificate, key

    def is_ready(self):
        return subprocess.run(["kubectl", "get", "--raw=/readyz"], capture_output=True).returncode == 0

    def call(self, method, path, body=None, tolerate=()):
        """Returns the response, or None for a status in `tolerate`."""
        content = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": content}
        data = json.dumps(body).encode() if body else None
        request = urllib.request.Request(f"https://{ADDRESS}:{PORT}{path}", data, headers, method=method)
        try:
            with urllib.request.urlopen(request, context=self.tls, timeout=WAIT_MAX) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            assert error.code in tolerate, f"{method} {path}: {error.read().decode()}"
            return None

    def get(self, path):
        return self.call("GET", path, tolerate=[404])
