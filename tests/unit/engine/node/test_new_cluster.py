"""The state with which a cluster starts."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.node.cluster.provisioning import DefaultAccess
from tests.unit.engine.metadata.support import NODES


@pytest.mark.parametrize("vhost", ["/", "shop"])
def test_first_command_sets_the_format_and_the_default_vhost(
    vhost: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MQ_DEFAULT_VHOST", vhost)
    metadata = Metadata()
    replica = Metadata()
    command = DefaultAccess.from_environment().bootstrap_command("cluster", NODES, NEWEST_FORMAT)
    assert metadata.apply(commands.Proposal(command, 1, 1)).error is None
    replica.restore(metadata.snapshot())
    assert replica.state.format == NEWEST_FORMAT
    assert replica.state.default_vhost == vhost
