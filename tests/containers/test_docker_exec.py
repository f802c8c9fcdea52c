"""The console runs RabbitMQ's CLI tools in a container with ``docker exec``. Podman accepts the same arguments."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from brokers.adapters.rabbitmq.commands import Commands
from brokers.domain.errors import RequestRejected
from tests.bench.rabbitmq import REFERENCE
from tests.containers import images
from tests.containers.podman import Podman
from tests.peers.clients import require_rabbitmq
from tests.timeouts import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow

NODE = "rabbit@rabbit1"


def test_node_is_drained_and_revived(podman: Podman, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    require_rabbitmq(REFERENCE)
    directory = REFERENCE.directory.resolve()
    scripts = directory / REFERENCE.scripts.relative_to(REFERENCE.directory)
    env = {
        "PATH": f"{scripts}:{directory}/lib/erlang/bin:/usr/bin:/bin",
        "RABBITMQ_MNESIA_BASE": "/var/lib/rabbitmq",
        "RABBITMQ_LOG_BASE": "/var/log/rabbitmq",
        "RABBITMQ_LOGS": "-",
        "RABBITMQ_ENABLED_PLUGINS_FILE": "/etc/enabled_plugins",
    }
    options = [f"--volume={directory}:{directory}:ro", "--hostname=rabbit1"]
    rabbit = podman.start("rabbit1", images.base_image(), "rabbitmq-server", env=env, options=options)
    rabbit.wait_for_log("Server startup complete")

    docker = tmp_path / "docker"
    docker.write_text(f'#!/bin/sh\nexec {shlex.join(podman.command)} "$@"\n')
    docker.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("CONTAINERS_CONF", podman.env["CONTAINERS_CONF"])
    monkeypatch.setattr("brokers.adapters.rabbitmq.commands.COMMAND_TIMEOUT_S", WAIT_TIMEOUT_S)

    commands = Commands.parse({"by": "docker", "to": "rabbit1"})
    commands.check("rabbitmq-cluster-id-")
    commands.drain(NODE)
    assert commands.is_drained(NODE)
    commands.revive(NODE)
    assert not commands.is_drained(NODE)
    with pytest.raises(RequestRejected, match="no such container"):
        Commands.parse({"by": "docker", "to": "missing"}).check()
