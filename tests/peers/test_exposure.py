"""With the same files, this broker offers other machines no port and no login that RabbitMQ does not."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.bench.rabbitmq import REFERENCE
from tests.cluster.machines import require_namespaces
from tests.exposure.configurations import DEPLOYMENTS, RECORDING, read_expected
from tests.exposure.record import observe
from tests.peers.clients import require_rabbitmq

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", DEPLOYMENTS)
def test_recording_is_current(name: str, tmp_path: Path) -> None:
    require_namespaces()
    require_rabbitmq(REFERENCE)
    assert observe("rabbitmq", DEPLOYMENTS[name], tmp_path) == json.loads(RECORDING.read_text())[name]


@pytest.mark.parametrize("name", [name for name, deployment in DEPLOYMENTS.items() if not deployment.refusal])
def test_ports_and_logins_are_those_of_rabbitmq(name: str, tmp_path: Path) -> None:
    require_namespaces()
    assert observe("embedded", DEPLOYMENTS[name], tmp_path) == read_expected(name)
