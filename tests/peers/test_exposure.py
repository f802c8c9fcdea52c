"""With the same files, this broker offers other machines no port and no login that RabbitMQ does not."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.bench.rabbitmq import REFERENCE
from tests.cluster.machines import require_namespaces
from tests.exposure.configurations import DEPLOYMENTS, RECORDING, read_expected
from tests.exposure.record import DIGESTS, compute_digest, observe
from tests.peers.clients import require_rabbitmq


def test_recording_is_current() -> None:
    require_rabbitmq(REFERENCE)
    recording = json.loads(RECORDING.read_text())
    digests = json.loads(DIGESTS.read_text())
    outdated = [
        name
        for name, deployment in DEPLOYMENTS.items()
        if compute_digest(deployment, recording.get(name, {})) != digests.get(name)
    ]
    assert not outdated, f"run python -m tests.exposure.record {' '.join(outdated)}"


@pytest.mark.slow
def test_recording_can_be_reproduced(tmp_path: Path) -> None:
    name = "only-external"  # It uses every protocol, with and without TLS.
    require_namespaces()
    require_rabbitmq(REFERENCE)
    assert observe("rabbitmq", DEPLOYMENTS[name], tmp_path) == json.loads(RECORDING.read_text())[name]


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name, deployment in DEPLOYMENTS.items() if not deployment.refusal])
def test_ports_and_logins_are_those_of_rabbitmq(name: str, tmp_path: Path) -> None:
    require_namespaces()
    assert observe("embedded", DEPLOYMENTS[name], tmp_path) == read_expected(name)
