"""A policy with an empty pattern matches all names."""

from __future__ import annotations

from brokers.embedded.engine.management.definitions import export
from tests.unit.engine.node.harness import Broker, Run


def test_empty_patterns_keep_their_meaning_through_an_export(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        state = broker.node.service.metadata.state
        await broker.call("set_policy", vhost="/", name="new", pattern="", definition={"max-length": 1})
        for _ in range(2):
            policies = state.vhosts["/"].policies
            assert [name for name, policy in policies.items() if policy.applies_to("orders")] == ["new"]
            definitions = export(state)
            assert {row["name"]: row["pattern"] for row in definitions["policies"]} == {"new": ""}
            await broker.call("import_definitions", definitions=definitions, overwrite=True)

    run(scenario)
