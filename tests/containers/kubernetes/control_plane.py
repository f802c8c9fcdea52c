"""etcd and kube-apiserver in a sandbox, with kubectl and Helm as their clients."""

from __future__ import annotations

import json
import secrets
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import yaml
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.containers.compose import require_tool
from tests.containers.kubernetes.sandbox import ADDRESS, Sandbox
from tests.timeouts import until

FEATURE_GATES: Final = "PodTopologyLabelsAdmission=true"
"""Copies a node's zone label to its pods. Kubernetes 1.35 and later do this by default."""


class ControlPlane:
    """Starts an API server, and waits until it is ready."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.sandbox = sandbox
        self.directory = sandbox.directory
        self.kubeconfig = self.directory / ".kube" / "config"
        self.certificate = self.directory / "certificates" / "apiserver.crt"
        token = secrets.token_hex()
        self._write_kubeconfig(token)
        sandbox.start("etcd", require_tool("etcd"), f"--data-dir={self.directory}/etcd", "--unsafe-no-fsync")
        key = self.write("service-accounts.key", _generate_key())
        sandbox.start(
            "kube-apiserver",
            require_tool("kube-apiserver"),
            "--etcd-servers=http://127.0.0.1:2379",
            f"--advertise-address={ADDRESS}",
            f"--cert-dir={self.certificate.parent}",
            f"--token-auth-file={self.write('tokens.csv', f'{token},admin,admin,system:masters')}",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            "--service-cluster-ip-range=10.96.0.0/24",
            "--kubelet-preferred-address-types=InternalIP",
            f"--feature-gates={FEATURE_GATES}",
        )
        until(self.certificate.exists, "the API server's certificate")
        until(lambda: not self.try_kubectl("get", "--raw=/readyz").returncode, "the API server")

    def _write_kubeconfig(self, token: str) -> None:
        cluster = {"server": f"https://{ADDRESS}:6443", "certificate-authority": str(self.certificate)}
        self.kubeconfig.parent.mkdir()
        self.kubeconfig.touch(mode=0o600)
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        }
        self.kubeconfig.write_text(yaml.safe_dump(config))

    def write(self, name: str, content: str) -> Path:
        """Write a file to the state directory and return its path."""
        path = self.directory / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(content)
        return path

    def try_kubectl(self, *args: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return self.sandbox.run(require_tool("kubectl"), *args, stdin=stdin, check=False)

    def kubectl(self, *args: str, stdin: str = "") -> str:
        return self.sandbox.run(require_tool("kubectl"), *args, stdin=stdin).stdout

    def helm(
        self, *args: str | Path, stdin: str = "", check: bool = True
    ) -> subprocess.CompletedProcess[str]:
        return self.sandbox.run(require_tool("helm"), *args, stdin=stdin, check=check)

    def get(self, *args: str) -> Any:
        return json.loads(self.kubectl("get", "--output=json", *args))

    def apply(self, *objects: Mapping[str, Any]) -> None:
        self.kubectl("apply", "--filename=-", stdin=yaml.safe_dump_all(objects))

    def create_namespace(self, name: str, pod_security: str = "restricted") -> None:
        """Create a namespace that enforces a Pod Security Standard, and warns about workloads that violate it."""
        labels = {f"pod-security.kubernetes.io/{mode}": pod_security for mode in ("enforce", "warn")}
        self.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}})


def _generate_key() -> str:
    key = ec.generate_private_key(ec.SECP256R1())
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.TraditionalOpenSSL,
        serialization.NoEncryption(),
    ).decode()
