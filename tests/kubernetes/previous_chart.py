"""An upgrade from the previous release's chart needs no further rights, and keeps the release's monitoring."""

from pathlib import Path

from control_plane import NAMESPACE, run, until
from release import CHART

GROUP = "monitoring.coreos.com"
NAME = "other"
AS_TEAM = "--kube-as-user=team"


def previous_chart(release):
    """Uses a second release without pods, in a cluster that has the Prometheus Operator's CRDs."""
    api = release.api
    for kind in "PodMonitor", "PrometheusRule":
        define(api, kind)
    # The parts of the role `admin`, since the controller that joins them does not run here.
    for part in "admin", "edit", "view":
        run("kubectl", "create", "rolebinding", part, f"--clusterrole=system:aggregate-to-{part}", "--user=team")

    def is_monitored_after(action, chart, *flags):
        run("helm", action, NAME, chart, "--set=replicaCount=0,auth.existingSecret=unused", *flags)
        return api.get(f"/apis/{GROUP}/v1/namespaces/{NAMESPACE}/podmonitors/{NAME}") is not None

    assert not is_monitored_after("install", CHART, AS_TEAM)
    for value, expected in ("true", True), ("false", False):
        assert is_monitored_after("upgrade", CHART, f"--set=monitoring.prometheusOperator={value}") == expected
        assert is_monitored_after("upgrade", CHART, "--reset-values") == expected
    run("helm", "uninstall", NAME)

    previous = archive_previous(api.scratch)
    for expected, user in (False, [AS_TEAM]), (True, []):
        choice = ["--set=monitoring.prometheusOperator=true"] if expected else []
        for values in "--reuse-values", "--reset-values":
            assert is_monitored_after("install", previous, *choice, *user) == expected
            assert is_monitored_after("upgrade", CHART, values, *user) == expected, values
            run("helm", "uninstall", NAME)


def define(api, kind):
    plural = f"{kind.lower()}s"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    version = {"name": "v1", "served": True, "storage": True, "schema": schema}
    spec = {"group": GROUP, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}, "versions": [version]}
    definition = {"metadata": {"name": f"{plural}.{GROUP}"}, "spec": spec}
    api.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
    until(f"{plural} are served", lambda: api.get(f"/apis/{GROUP}/v1/{plural}"))


def archive_previous(scratch):
    commit, version, _level = Path("tests/releases").read_text().split()[-3:]
    archive = scratch / f"chart-{version}.tgz"
    run("git", "archive", "--prefix=chart/", f"--output={archive}", f"{commit}:{CHART}")
    return archive
