"""Client pods, which reach a release through its Services as an application does."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

from tests.containers.kubernetes.release import Release
from tests.containers.traffic import CLIENT
from tests.timeouts import WAIT_TIMEOUT_S, until

CONSOLE_CLIENT: Final = Path(__file__).with_name("console_client.py")
PROGRESS_MESSAGES: Final = 20


class ClientPod:
    """Starts a pod that publishes to a quorum queue and consumes from it, through the client Service."""

    def __init__(self, release: Release, image: str, user: str, password: str) -> None:
        self.release = release
        container = {
            "name": "client",
            "image": image,
            "command": ["python", "-c", CLIENT.read_text(), "traffic", user, password, "/", "mqconsole"],
            "securityContext": {
                "runAsNonRoot": True,
                "runAsUser": 999,  # The image starts as root, like that of RabbitMQ.
                "allowPrivilegeEscalation": False,
                "capabilities": {"drop": ["ALL"]},
                "seccompProfile": {"type": "RuntimeDefault"},
            },
        }
        release.control_plane.apply(
            {
                "apiVersion": "v1",
                "kind": "Pod",
                "metadata": {"name": "client", "namespace": release.namespace},
                "spec": {"restartPolicy": "Never", "containers": [container]},
            }
        )
        self._wait_for_phase("Running")
        until(lambda: release.kubectl("logs", "client", "--tail=1"), "the client's first report")

    def _wait_for_phase(self, phase: str) -> None:
        condition = f"--for=jsonpath={{.status.phase}}={phase}"
        self.release.kubectl("wait", "pod/client", condition, f"--timeout={WAIT_TIMEOUT_S:.0f}s")

    def status(self) -> dict[str, Any]:
        return json.loads(self.release.kubectl("logs", "client", "--tail=1"))

    def python(self, source: str, *args: str) -> str:
        """Run a Python program in the pod, and return its output."""
        return self.release.kubectl("exec", "--stdin", "client", "--", "python", "-", *args, stdin=source)

    def read_console_page(self, url: str, password: str) -> str:
        """Sign in to the console as admin, and return the page at ``url``."""
        return self.python(CONSOLE_CLIENT.read_text(), url, "admin", password)

    def wait_for_progress(self) -> None:
        """Wait until more messages have been confirmed and received."""
        before = self.status()

        def has_progressed() -> bool:
            status = self.status()
            return all(status[key] >= before[key] + PROGRESS_MESSAGES for key in ("confirmed", "received"))

        try:
            until(has_progressed, "more messages are confirmed and received")
        except AssertionError as error:
            error.add_note(f"The client's last report: {self.status()}\n{self.release.describe()}")
            raise

    def finish(self) -> None:
        """Stop publishing, drain the queue, and assert that every confirmed message was received."""
        self.python("import os, signal; os.kill(1, signal.SIGTERM)")
        self._wait_for_phase("Succeeded")
        report = self.status()
        assert report["confirmed"] > 0, report
        assert report["lost"] == [], report
