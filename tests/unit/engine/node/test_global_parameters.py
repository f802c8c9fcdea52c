"""Global parameters and the deletion protection of virtual hosts in the replicated metadata."""

from __future__ import annotations

import json

import pytest

from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.management.definitions import export
from tests.unit.engine.node.harness import Broker, Run


def test_parameters_and_protection_survive_snapshots_and_backups(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        metadata = broker.node.service.metadata
        await broker.call("set_vhost", name="shop")
        await broker.call("set_deletion_protection", vhost="shop")
        await broker.call("set_global_parameter", name="owners", value={"shop": ["ops"]})
        await broker.call("set_global_parameter", name="cluster_name", value="first")
        assert broker.node.broker.server_properties()["cluster_name"] == "first"
        replica = Metadata()
        replica.restore(metadata.snapshot())
        assert replica.digest() == metadata.digest()
        await broker.call("set_deletion_protection", vhost="shop", on=False)
        await broker.call("delete_vhost", name="shop")
        for name in ("owners", "cluster_name"):
            await broker.call("delete_global_parameter", name=name)
        await broker.call("import_definitions", definitions=export(replica.state))
        assert metadata.state.global_parameters == {"owners": {"shop": ["ops"]}}
        with pytest.raises(ControlError, match="protected from deletion"):
            await broker.call("delete_vhost", name="shop")

    run(scenario)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("", 1),
        ("internal_cluster_id", "other"),
        ("cluster_name", 1),
        ("nan", float("nan")),
        ("deep", json.loads("[" * 33 + "]" * 33)),
        pytest.param("large", "x" * 300_000, id="large"),
    ],
)
def test_invalid_parameter_is_rejected_before_it_is_proposed(name: str, value: object) -> None:
    with pytest.raises(ValueError, match=r"parameter|cluster name|JSON"):
        commands.SetGlobalParameter(name, value).validate()
