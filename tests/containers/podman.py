"""A Podman installation that belongs to one test session: its own storage, configuration and network namespace.

No packet can leave the namespace, and the host's firewall and container storage stay untouched.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from tests.containers.cgroups import CGROUP_ROOT, create_cgroup, remove_cgroup
from tests.prerequisites import require_program, skip_loudly
from tests.timeouts import WAIT_TIMEOUT_S, until

Argument = str | Path

NETWORK: Final = "test"
"""The network of ``Podman.start``. Its containers resolve each other by name."""
# crun and the default limits fail on machines with hybrid cgroups. File locks keep installations independent.
CONTAINERS_CONF: Final = """
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
log_driver = "k8s-file"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
lock_type = "file"
helper_binaries_dir = ["{directory}", "/usr/lib/podman", "/usr/libexec/podman"]
[network]
network_backend = "netavark"
network_config_dir = "{directory}/networks"
"""
# For root, Podman passes the same "--config" directory from every installation. They would then share one DNS
# server, which listens in only one of their namespaces.
NETAVARK_WRAPPER: Final = """#!/bin/sh
shift 2
PATH=/usr/lib/podman:/usr/libexec/podman:$PATH exec netavark --config "$(dirname "$0")" "$@"
"""


def require_podman() -> None:
    """Skip the test unless this machine can run containers."""
    if os.geteuid() != 0:
        skip_loudly("container tests need root, to create network namespaces")
    for program, package in {
        "podman": "podman",
        "runc": "runc",
        "ip": "iproute2",
        "iptables": "iptables",
    }.items():
        require_program(program, package)


def execute(
    command: Sequence[Argument],
    *,
    env: Mapping[str, str] | None = None,
    check: bool = True,
    stdin: str = "",
    timeout_s: float = WAIT_TIMEOUT_S,
    cwd: Path | None = None,
) -> subprocess.CompletedProcess[str]:
    """Run ``command`` and capture its output. With ``check``, a failure raises an error with the output."""
    result = subprocess.run(
        command, cwd=cwd, env=env, input=stdin, capture_output=True, text=True, timeout=timeout_s, check=False
    )
    if check and result.returncode != 0:
        words = " ".join(map(str, command))
        raise AssertionError(f"{words} exited with {result.returncode}:\n{result.stdout}{result.stderr}")
    return result


class Podman:
    """Runs ``podman`` with its state in ``directory``, and inside the network namespace ``namespace`` if given."""

    def __init__(
        self, directory: Path, namespace: str | None = None, options: Sequence[Argument] = ()
    ) -> None:
        self.directory = directory
        self.namespace = namespace
        self.cgroup_parent = f"/{directory.name}"
        self.enter_namespace = ["nsenter", f"--net=/run/netns/{namespace}"] if namespace else []
        """The prefix that runs a program of the host where it reaches the containers and their published ports."""
        configuration = directory / "containers.conf"
        configuration.write_text(CONTAINERS_CONF.format(directory=directory))
        self.env = {**os.environ, "CONTAINERS_CONF": str(configuration), "DISABLE_HC_SYSTEMD": "true"}
        self.command: list[str] = [
            *self.enter_namespace,
            "podman",
            f"--root={directory}/storage",
            f"--runroot={directory}/run",
            f"--tmpdir={directory}/tmp",  # noqa: S108  inside ``directory``
            "--storage-driver=overlay",
            "--storage-opt=overlay.skip_mount_home=true",
            *map(str, options),
        ]

    def run(
        self, *arguments: Argument, check: bool = True, stdin: str = "", timeout_s: float = WAIT_TIMEOUT_S
    ) -> subprocess.CompletedProcess[str]:
        """Run a Podman command, such as ``podman.run("volume", "rm", "data")``."""
        # When a container runs out of memory, its monitor creates the file "oom" in the working directory.
        command = [*self.command, *arguments]
        return execute(
            command, env=self.env, check=check, stdin=stdin, timeout_s=timeout_s, cwd=self.directory
        )

    def output(self, *arguments: Argument) -> str:
        return self.run(*arguments).stdout.strip()

    def start(
        self,
        name: str,
        image: str,
        *command: str,
        env: Mapping[str, str] | None = None,
        options: Sequence[Argument] = (),
        network: str = NETWORK,
    ) -> Container:
        """Start a container in the background. ``options`` are those of ``podman run``."""
        variables = [f"--env={key}={value}" for key, value in (env or {}).items()]
        # Docker mounts no tmpfs on /tmp and adds no passwd entry for an unknown UID.
        like_docker = ["--read-only-tmpfs=false", "--passwd=false"]
        common = ["--detach", "--pull=never", f"--name={name}", f"--network={network}", *like_docker]
        common.append(f"--cgroup-parent={self.cgroup_parent}")
        self.run("run", *common, *variables, *options, image, *command)
        return Container(self, name)

    def derive(self, image: str, name: str, instructions: str = "") -> str:
        """Build the image ``name`` from ``image`` and Dockerfile ``instructions``, and return ``name``.

        The new image has its own ID. This also replaces ``podman tag``, which cannot change the shared image store.
        """
        with tempfile.TemporaryDirectory() as context:
            Path(context, "Dockerfile").write_text(f"FROM {image}\nLABEL test.name={name}\n{instructions}\n")
            self.run("build", "--format=docker", "--pull=never", "--network=none", f"--tag={name}", context)
        return name

    def volume_path(self, name: str) -> Path:
        return Path(self.output("volume", "inspect", "--format={{.Mountpoint}}", name))

    def remove_containers(self) -> None:
        """Remove all pods, containers and volumes."""
        self.run("pod", "rm", "--all", "--force", "--time=0")
        self.run("rm", "--all", "--force", "--time=0", "--volumes")
        self.run("volume", "rm", "--all", "--force")


@dataclass(frozen=True)
class Container:
    podman: Podman
    name: str

    def inspect(self) -> dict[str, Any]:
        (details,) = json.loads(self.podman.output("container", "inspect", self.name))
        return details

    def is_running(self) -> bool:
        return bool(self.inspect()["State"]["Running"])

    def address(self) -> str:
        (network,) = self.inspect()["NetworkSettings"]["Networks"].values()
        return network["IPAddress"]

    def logs(self) -> str:
        """Return the standard output, followed by the standard error."""
        result = self.podman.run("logs", self.name)
        return result.stdout + result.stderr

    def exec(
        self, *command: str, user: str | None = None, check: bool = True
    ) -> subprocess.CompletedProcess[str]:
        return self.podman.run(
            "exec", *([f"--user={user}"] if user else []), self.name, *command, check=check
        )

    def wait_for_log(self, text: str, count: int = 1) -> None:
        """Wait until the log contains ``text`` ``count`` times. Fail at once if the container exits before that."""
        path = Path(self.inspect()["HostConfig"]["LogConfig"]["Path"])
        process = Path(f"/proc/{self.inspect()['State']['Pid']}")

        def is_logged() -> bool:
            has_exited = not process.exists()
            if path.read_text(errors="replace").count(text) >= count:
                return True
            assert not has_exited, f"{self.name} exited before it logged {text!r}:\n{self.logs()}"
            return False

        until(is_logged, f"{self.name} logs {text!r}")

    def wait_until_healthy(self) -> None:
        """Run the container's health check until it passes."""

        def is_healthy() -> bool:
            assert self.is_running(), f"{self.name} exited:\n{self.logs()}"
            return self.podman.run("healthcheck", "run", self.name, check=False).returncode == 0

        until(is_healthy, f"{self.name} is healthy")

    def wait(self) -> int:
        """Wait until the container has exited, and return its exit code."""
        return int(self.podman.output("wait", self.name))

    def stop(self, timeout_s: int = 120) -> int:
        """Send SIGTERM, and return the exit code. It is 137 if the container was killed after ``timeout_s``."""
        self.podman.run("stop", f"--time={timeout_s}", self.name)
        return self.wait()

    def kill(self) -> None:
        self.podman.run("kill", self.name)
        self.wait()

    def remove(self) -> None:
        self.podman.run("rm", "--force", "--time=0", self.name)


@contextmanager
def isolated_podman(image_store: Path) -> Iterator[Podman]:
    """Yield a new installation that can run the images in ``image_store``. Remove all of it afterwards."""
    with ExitStack() as cleanup:
        # Podman limits the length of this path, so pytest's temporary directories cannot be used.
        directory = Path(tempfile.mkdtemp(prefix="mq-podman-", dir="/tmp"))
        cleanup.callback(shutil.rmtree, directory)
        cleanup.callback(_unmount_below, directory)
        namespace = directory.name
        cleanup.callback(_remove_cgroups, directory.name)
        if (CGROUP_ROOT / "cpu").is_dir():
            create_cgroup(CGROUP_ROOT / "cpu" / directory.name)
        if (result := execute(["ip", "netns", "add", namespace], check=False)).returncode != 0:
            skip_loudly(f"cannot create a network namespace: {result.stderr.strip()}")
        cleanup.callback(execute, ["ip", "netns", "delete", namespace])
        cleanup.callback(_kill_processes, namespace)
        execute(["ip", "-netns", namespace, "link", "set", "lo", "up"])
        # Netavark 1.4 lets a bridge take the lowest MAC address of its ports. Unless the bridge announces a change,
        # containers cannot reach its DNS server until their ARP entries expire, which takes about 30 s.
        announce = "echo 1 > /proc/sys/net/ipv4/conf/all/arp_notify"
        execute(["nsenter", f"--net=/run/netns/{namespace}", "sh", "-c", announce])
        (directory / "netavark").write_text(NETAVARK_WRAPPER)
        (directory / "netavark").chmod(0o755)
        podman = Podman(directory, namespace, [f"--storage-opt=overlay.imagestore={image_store}"])
        cleanup.callback(podman.remove_containers)
        podman.run("network", "create", NETWORK)
        yield podman


def _kill_processes(namespace: str) -> None:
    """Kill the DNS server and the cleanup processes that Podman has left in the session's own namespace."""
    for pid in execute(["ip", "netns", "pids", namespace]).stdout.split():
        with suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGKILL)


def _remove_cgroups(name: str) -> None:
    """Remove the containers' parent cgroup, which the runtime creates in every hierarchy of cgroup v1 or v2."""
    for cgroup in (CGROUP_ROOT / name, *CGROUP_ROOT.glob(f"*/{name}")):
        if cgroup.exists():
            remove_cgroup(cgroup)


def _unmount_below(directory: Path) -> None:
    mount_points = [line.split()[1] for line in Path("/proc/self/mounts").read_text().splitlines()]
    for mount_point in reversed(mount_points):
        if Path(mount_point).is_relative_to(directory):
            execute(["umount", "--lazy", mount_point])
