"""A release of the Helm chart."""

from __future__ import annotations

import base64
import subprocess
from collections.abc import Mapping
from typing import Any, Final

import yaml

from mqconsole.paths import SOURCE_ROOT
from tests.containers.kubernetes.control_plane import ControlPlane
from tests.timeouts import WAIT_TIMEOUT_S

CHART: Final = SOURCE_ROOT / "deploy" / "helm" / "mqconsole"


class Release:
    """A release named "mqconsole" in a new namespace that enforces the restricted Pod Security Standard."""

    def __init__(
        self, control_plane: ControlPlane, namespace: str, values: Mapping[str, Any] | None = None
    ) -> None:
        self.control_plane = control_plane
        self.namespace = namespace
        self.values = values or {}
        control_plane.create_namespace(namespace)

    def helm(self, command: str, *args: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run ``helm install``, ``upgrade`` or ``template`` with the release's values."""
        options = (f"--namespace={self.namespace}", f"--timeout={WAIT_TIMEOUT_S:.0f}s", "--values=-")
        return self.control_plane.helm(
            command, "mqconsole", CHART, *options, *args, stdin=yaml.safe_dump(self.values), check=check
        )

    def upgrade(self, *args: str) -> None:
        """Change some values and keep the others, with the command from docs/guides/kubernetes.md."""
        options = (f"--namespace={self.namespace}", f"--timeout={WAIT_TIMEOUT_S:.0f}s")
        self.control_plane.helm("upgrade", "mqconsole", CHART, "--reset-then-reuse-values", *options, *args)

    def uninstall(self) -> None:
        self.control_plane.helm("uninstall", "mqconsole", f"--namespace={self.namespace}")

    def kubectl(self, *args: str, stdin: str = "") -> str:
        return self.control_plane.kubectl(f"--namespace={self.namespace}", *args, stdin=stdin)

    def get(self, *args: str) -> Any:
        return self.control_plane.get(f"--namespace={self.namespace}", *args)

    def create_secret(self, name: str, data: Mapping[str, str]) -> None:
        metadata = {"name": name, "namespace": self.namespace}
        self.control_plane.apply(
            {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": data}
        )

    def secrets(self) -> dict[str, str]:
        """Return the values that the chart has generated."""
        data = self.get("secret", "mqconsole")["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    def pods(self, component: str) -> list[Any]:
        return self.get("pods", f"--selector=app.kubernetes.io/component={component}")["items"]

    def wait_for_rollout(self, workload: str) -> None:
        try:
            self.kubectl("rollout", "status", workload, f"--timeout={WAIT_TIMEOUT_S:.0f}s")
        except AssertionError as error:
            error.add_note(self.describe())
            raise

    def describe(self) -> str:
        """Return the pods, warnings and recent logs, for a failure message."""
        logs = ("logs", "--selector=app.kubernetes.io/instance", "--prefix", "--tail=30", "--ignore-errors")
        results = (
            self.control_plane.try_kubectl(f"--namespace={self.namespace}", *command)
            for command in (("get", "pods", "--output=wide"), ("events", "--types=Warning"), logs)
        )
        return "\n".join(result.stdout + result.stderr for result in results)
