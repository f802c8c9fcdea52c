"""Runs the real ``docker-compose`` against Podman's Docker-compatible API."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from tests.containers.podman import Argument, Container, Podman, execute
from tests.prerequisites import find_program, skip_loudly
from tests.timeouts import until


def require_tool(name: str) -> str:
    """Return the path of a program that ``make container-tools`` installs, such as ``helm``, or skip the test."""
    installed = Path(sys.prefix, "container-tools", "bin", name)
    path = str(installed) if installed.exists() else find_program(name)
    return path or skip_loudly(f"{name} is not installed: install micromamba and run `make container-tools`")


@contextmanager
def docker_api(podman: Podman) -> Iterator[str]:
    """Serve Docker's API, and yield the value for ``DOCKER_HOST``."""
    socket = podman.directory / "docker.sock"
    command = [*podman.command, "system", "service", "--time=0", f"unix://{socket}"]
    with subprocess.Popen(command, env=podman.env, cwd=podman.directory) as service:
        try:
            until(socket.exists, "Podman serves Docker's API")
            yield f"unix://{socket}"
        finally:
            service.kill()
            socket.unlink(missing_ok=True)


class Compose:
    """A Compose project. Name the images of its files with ``Podman.derive``. ``env`` is for interpolation."""

    def __init__(
        self,
        podman: Podman,
        docker_host: str,
        project: str,
        *files: Path,
        env: Mapping[str, str] | None = None,
    ) -> None:
        self.podman = podman
        self.project = project
        self.network = f"{project}_default"
        self.env = {**podman.env, "DOCKER_HOST": docker_host, **(env or {})}
        self.command = [require_tool("docker-compose"), f"--project-name={project}"]
        self.command += [f"--file={file}" for file in files]
        services = execute([*self.command, "config", "--services"], env=self.env).stdout.split()
        placement = {service: {"cgroup_parent": podman.cgroup_parent} for service in services}
        override = podman.directory / f"{project}-cgroups.json"
        override.write_text(json.dumps({"services": placement}))
        self.command.append(f"--file={override}")

    def run(
        self, *arguments: Argument, check: bool = True, stdin: str = ""
    ) -> subprocess.CompletedProcess[str]:
        """Run a ``docker-compose`` command. Health checks run meanwhile, so ``depends_on`` and ``--wait`` work."""
        finished = threading.Event()
        checker = threading.Thread(target=self._run_health_checks, args=[finished])
        checker.start()
        try:
            return execute([*self.command, *arguments], env=self.env, check=check, stdin=stdin)
        finally:
            finished.set()
            checker.join()

    def up(self, *arguments: str) -> None:
        """Start the services, and wait until they are healthy."""
        result = self.run("up", "--detach", "--wait", "--no-build", "--pull=never", *arguments, check=False)
        assert result.returncode == 0, result.stderr + self.run("logs", check=False).stdout

    def down(self) -> None:
        self.run("down", "--volumes", "--timeout=0")

    def container(self, service: str) -> Container:
        return Container(self.podman, f"{self.project}-{service}-1")

    def _run_health_checks(self, finished: threading.Event) -> None:
        """Take the place of the systemd timers with which Podman schedules health checks."""
        while not finished.wait(2):
            project = f"--filter=label=com.docker.compose.project={self.project}"
            listing = self.podman.run("ps", project, "--format={{.Names}} {{.Status}}", check=False)
            for line in listing.stdout.splitlines():
                if "(healthy)" not in line:
                    self.podman.run("healthcheck", "run", line.split()[0], check=False)
