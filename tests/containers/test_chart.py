"""The Helm chart renders, and a real API server accepts it. test_kubernetes.py runs its pods."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final

import pytest
import yaml

from mqconsole.paths import SOURCE_ROOT
from tests.containers.compose import require_tool
from tests.containers.kubernetes.control_plane import ControlPlane
from tests.containers.kubernetes.release import CHART, Release
from tests.containers.kubernetes.sandbox import open_sandbox
from tests.containers.podman import execute
from tests.timeouts import until

POD_OPTIONS: Final = {
    "extraEnv": [{"name": "MQ_LOG_FORMAT", "value": "json"}],
    "extraEnvFrom": [{"secretRef": {"name": "settings"}}],
    "extraVolumes": [{"name": "extra", "emptyDir": {}}],
    "extraVolumeMounts": [{"name": "extra", "mountPath": "/extra"}],
    "podAnnotations": {"team": "shop"},
    "podLabels": {"team": "shop"},
    "priorityClassName": "high",
    "nodeSelector": {"pool": "brokers"},
    "tolerations": [{"key": "dedicated", "operator": "Exists"}],
    "affinity": {"nodeAffinity": {}},
    "service": {
        "type": "LoadBalancer",
        "annotations": {"a": "b"},
        "loadBalancerSourceRanges": ["10.0.0.0/8"],
    },
}
ALL_OPTIONS: Final = {
    "fullnameOverride": "a-very-long-name-" * 5,
    "image": {"digest": "sha256:" + "0" * 64},
    "imagePullSecrets": [{"name": "registry"}],
    "auth": {"existingSecret": "credentials"},
    "serviceAccount": {"name": "custom", "annotations": {"a": "b"}},
    "podSecurityContext": {"runAsUser": None, "runAsGroup": None, "fsGroup": None},
    "broker": {
        **POD_OPTIONS,
        "replicas": 5,
        "protocols": ["mqtt", "web_mqtt", "stomp", "web_stomp"],
        "config": "heartbeat = 30\n",
        "definitions": {"existingSecret": "definitions"},
        "tls": {"existingSecret": "tls", "clientCertificates": "required"},
        "persistence": {"storageClass": "fast"},
        "antiAffinity": "hard",
        "zoneSpread": "hard",
    },
    "standby": {"enabled": True, "service": POD_OPTIONS["service"]},
    "shrinkJob": {"run": "always", "podAnnotations": {"a": "b"}},
    "console": {
        **POD_OPTIONS,
        "replicas": 2,
        "database": {"url": "postgres://mqconsole@postgres/mqconsole", "existingSecret": "postgres"},
        "persistence": {"enabled": False},
        "trustedProxies": ["10.0.0.0/8"],
    },
    "ingress": {"enabled": True, "className": "nginx", "host": "mq.example.org", "tls": {"enabled": True}},
    "serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}},
}
SERVICE_MONITOR_DEFINITION: Final = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: servicemonitors.monitoring.coreos.com}
spec:
  group: monitoring.coreos.com
  scope: Namespaced
  names: {kind: ServiceMonitor, plural: servicemonitors}
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}
"""
DOCUMENTED_VALUES: Final = re.findall(
    r"```yaml\n(.*?)```", (SOURCE_ROOT / "docs/guides/kubernetes.md").read_text(), re.DOTALL
)


@pytest.fixture(scope="module")
def control_plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with open_sandbox(tmp_path_factory.mktemp("kubernetes")) as sandbox:
        control_plane = ControlPlane(sandbox)
        control_plane.apply(yaml.safe_load(SERVICE_MONITOR_DEFINITION))
        until(
            lambda: not control_plane.try_kubectl("get", "servicemonitors").returncode, "the custom resource"
        )
        yield control_plane


def hooks(release: Release, *args: str) -> list[Any]:
    """Return the hooks that an upgrade would run."""
    upgrade = yaml.safe_load(release.helm("upgrade", "--dry-run=server", "--output=yaml", *args).stdout)
    return [yaml.safe_load(hook["manifest"]) for hook in upgrade.get("hooks", [])]


@pytest.mark.parametrize("values", [{}, ALL_OPTIONS], ids=["defaults", "all-options"])
def test_lint(values: dict[str, Any]) -> None:
    execute([require_tool("helm"), "lint", "--strict", "--values=-", CHART], stdin=yaml.safe_dump(values))


@pytest.mark.parametrize(
    ("setting", "error"),
    [
        ("broker.replicas=8", "/broker/replicas"),
        ("broker.replicaCount=5", "replicaCount"),
        ("standby.service.type=Ingress", "/standby/service/type"),
        ("auth.username=guest", "cannot be guest"),
        ("fullnameOverride=mq.prod", "not a valid name for a Service"),
        ("console.replicas=2", "cannot share a volume"),
        ("console.persistence.enabled=false", "would lose its database"),
        ("console.database.url=postgres://user:secret@host/name", "contains a password"),
        ("ingress.enabled=true", "requires ingress.host"),
        ("broker.tls.clientCertificates=required", "requires broker.tls.existingSecret"),
    ],
)
def test_invalid_values_are_rejected(setting: str, error: str) -> None:
    result = execute([require_tool("helm"), "template", CHART, f"--set={setting}"], check=False)
    assert result.returncode != 0
    assert error in result.stderr


def test_the_password_of_applications_administers_nothing() -> None:
    manifests = yaml.safe_load_all(execute([require_tool("helm"), "template", CHART]).stdout)
    variables = {
        manifest["kind"]: manifest["spec"]["template"]["spec"]["containers"][0]["env"]
        for manifest in manifests
        if manifest and manifest["kind"] in ("StatefulSet", "Deployment")
    }
    assert {"name": "MQ_DEFAULT_USER_TAGS", "value": "none"} in variables["StatefulSet"]
    assert {"name": "MQ_BROKER_SIGN_IN", "value": "no"} in variables["Deployment"]


def test_only_the_standby_service_exposes_the_cluster_port() -> None:
    def render(*options: str) -> dict[tuple[str, str], Any]:
        command = [require_tool("helm"), "template", "mqconsole", str(CHART), "--set=auth.existingSecret=a"]
        manifests = filter(None, yaml.safe_load_all(execute([*command, *options]).stdout))
        return {
            (manifest["kind"], manifest["metadata"]["name"]): manifest["spec"]
            for manifest in manifests
            if "spec" in manifest
        }

    paired = render("--set=standby.enabled=true,standby.service.loadBalancerSourceRanges={10.0.0.0/8}")
    service = paired.pop(("Service", "mqconsole-site"))
    assert paired == render(), "enabling the Service must not restart a pod"
    pod = paired["StatefulSet", "mqconsole"]["template"]
    assert service["selector"] == pod["metadata"]["labels"]
    assert service["type"] == "LoadBalancer"
    assert service["loadBalancerSourceRanges"] == ["10.0.0.0/8"]
    (port,) = service["ports"]
    assert {"name": port["targetPort"], "containerPort": 25672} in pod["spec"]["containers"][0]["ports"]


def test_empty_values_can_be_null() -> None:
    """Cover a values file with a key such as ``affinity:`` whose content is commented out."""
    defaults = yaml.safe_load((CHART / "values.yaml").read_text())
    nulls = [
        f"--set={section}.{key}=null"
        for section in ("broker", "console", "shrinkJob")
        for key, value in defaults[section].items()
        if value in ({}, [], "")
    ]
    execute([require_tool("helm"), "template", CHART, "--set=broker.config=null", *nulls])


def test_rendering_with_an_existing_secret_is_reproducible() -> None:
    command = [require_tool("helm"), "template", str(CHART), "--set=auth.existingSecret=credentials"]
    assert execute(command).stdout == execute(command).stdout


@pytest.mark.parametrize(
    ("namespace", "values"),
    [
        ("defaults", {}),
        ("all-options", ALL_OPTIONS),
        ("broker-only", {"console": {"enabled": False}, "serviceAccount": {"create": False}}),
        *((f"documented-{index}", yaml.safe_load(text)) for index, text in enumerate(DOCUMENTED_VALUES)),
    ],
)
def test_api_server_accepts_the_chart_without_warnings(
    control_plane: ControlPlane, namespace: str, values: dict[str, Any]
) -> None:
    release = Release(control_plane, namespace, values)
    manifests = release.helm("template").stdout
    release.kubectl("apply", "--validate=strict", "--warnings-as-errors", "--filename=-", stdin=manifests)


def test_api_server_warns_about_a_pod_security_violation(control_plane: ControlPlane) -> None:
    release = Release(control_plane, "violation", {"securityContext": {"allowPrivilegeEscalation": True}})
    manifests = release.helm("template").stdout
    with pytest.raises(AssertionError, match="would violate PodSecurity"):
        release.kubectl("apply", "--warnings-as-errors", "--filename=-", stdin=manifests)


def test_service_monitor_selects_one_service_with_its_port(control_plane: ControlPlane) -> None:
    release = Release(control_plane, "monitored", {"serviceMonitor": {"enabled": True}})
    release.helm("install")
    monitor = release.get("servicemonitor", "mqconsole")["spec"]
    selector = ",".join(f"{key}={value}" for key, value in monitor["selector"]["matchLabels"].items())
    (service,) = release.get("services", f"--selector={selector}")["items"]
    assert monitor["endpoints"][0]["port"] in [port["name"] for port in service["spec"]["ports"]]


@pytest.mark.slow
def test_generated_secrets_survive_an_upgrade_and_a_reinstallation(control_plane: ControlPlane) -> None:
    release = Release(control_plane, "secrets")
    release.helm("install")
    secrets = release.secrets()
    assert len(set(secrets.values())) == 4
    release.helm("upgrade")
    assert release.secrets() == secrets
    release.uninstall()
    assert release.get("pvc", "mqconsole-console")["metadata"].get("deletionTimestamp") is None
    release.helm("install")
    assert release.secrets() == secrets


@pytest.mark.slow
def test_shrink_job_runs_only_when_scaling_down(control_plane: ControlPlane) -> None:
    release = Release(control_plane, "hooks")
    release.helm("install")
    assert hooks(release) == hooks(release, "--set=broker.replicas=5") == []
    assert hooks(release, "--set=broker.replicas=1,shrinkJob.run=never") == []
    (job,) = hooks(release, "--set=broker.replicas=1")
    arguments = job["spec"]["template"]["spec"]["containers"][0]["args"]
    assert arguments[-2:] == ["--keep", "mqconsole-0.mqconsole-headless.hooks.svc.cluster.local"]


@pytest.mark.slow
def test_configuration_change_updates_the_pod_template(control_plane: ControlPlane) -> None:
    release = Release(control_plane, "templates")
    release.helm("install")
    template = release.get("statefulset", "mqconsole")["spec"]["template"]
    release.upgrade("--set=broker.replicas=5")
    assert release.get("statefulset", "mqconsole")["spec"]["template"] == template
    release.upgrade("--set=broker.config=heartbeat = 30")
    assert release.get("statefulset", "mqconsole")["spec"]["replicas"] == 5
    assert release.get("statefulset", "mqconsole")["spec"]["template"] != template


@pytest.mark.slow
def test_scheduler_spreads_the_nodes_across_zones(control_plane: ControlPlane) -> None:
    """Uses Node objects without kubelets. They have no volumes, so the pods are created without their claims."""
    kubeconfig = f"--kubeconfig={control_plane.kubeconfig}"
    control_plane.sandbox.start(
        "scheduler", require_tool("kube-scheduler"), kubeconfig, "--leader-elect=false"
    )
    for name, cores in (("a1", 64), ("a2", 64), ("a3", 64), ("b1", 1), ("c1", 1)):
        labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": name[0]}
        status = {"allocatable": {"cpu": cores, "memory": f"{2 * cores}Gi", "pods": 10}}
        control_plane.apply(
            {
                "apiVersion": "v1",
                "kind": "Node",
                "metadata": {"name": name, "labels": labels},
                "status": status,
            }
        )
    control_plane.kubectl("taint", "nodes", "--all", "node.kubernetes.io/not-ready-")
    release = Release(control_plane, "zones", {"broker": {"antiAffinity": "hard", "zoneSpread": "hard"}})
    release.helm("install")
    template = release.get("statefulset", "mqconsole")["spec"]["template"]
    template["spec"]["volumes"].append({"name": "data", "emptyDir": {}})
    for ordinal in range(3):
        metadata = {**template["metadata"], "name": f"mqconsole-{ordinal}", "namespace": release.namespace}
        control_plane.apply(
            {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": template["spec"]}
        )
    until(lambda: all("nodeName" in pod["spec"] for pod in release.pods("broker")), "the pods are scheduled")
    zones = [pod["metadata"]["labels"]["topology.kubernetes.io/zone"] for pod in release.pods("broker")]
    assert sorted(zones) == ["a", "b", "c"]
