"""A command with arbitrary field values is applied or rejected, and the result survives a snapshot."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.commands import Command
from brokers.embedded.engine.core.metadata.parameters import Parameter
from brokers.embedded.engine.core.metadata.policies import Policy
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.core.metadata.topology import Binding, Exchange, QueueInfo, ResourceKind
from tests.unit.engine.metadata.support import HASH, Cluster

pytestmark = pytest.mark.integration

QUEUE = QueueInfo("/", "q", True, False, None, {"x-max-length": 1}, 0)
EXCHANGE = Exchange("/", "e", "x-delayed-message", arguments={"x-delayed-type": "headers"})
BINDINGS = (
    Binding("/", "e", ResourceKind.QUEUE, "q", "k", {"n": 1}),
    Binding("/", "amq.topic", ResourceKind.EXCHANGE, "e", "#"),
)
VALID_COMMANDS: tuple[Command, ...] = (
    commands.set_vhost("v"),
    commands.set_vhost_limits("/", {"max-queues": 10}),
    commands.set_user("u", HASH, ["administrator"]),
    commands.set_user("u", limits={"max-connections": 1}),
    commands.set_user_limits("u", {"max-channels": 1}),
    commands.set_permissions("u", "/", "", "", ""),
    commands.set_topic_permissions("u", "/", "amq.topic", "", ""),
    commands.set_policy("/", Policy("p", "q", definition={"max-length": 1})),
    commands.set_parameter(Parameter("/", "shovel", "s", {}, "u")),
    commands.pause_link("/", "shovel", "s", True),
    commands.restart_link("/", "shovel", "s"),
    commands.delete_parameter("/", "shovel", "s"),
    commands.declare_exchange(EXCHANGE, 3, (1, 2, 3), 1),
    commands.declare_queue(QUEUE, 3, (1, 2, 3), 1),
    *(commands.bind(binding, "c") for binding in BINDINGS),
    commands.node_started(1, 5),
    commands.add_node("node4", {"amqp": "127.0.0.1:1"}),
    commands.set_drain(1, "clients"),
    commands.set_automatic_balance(False),
    commands.set_replicas("/", "q", 2, (1, 2)),
    *(commands.unbind(binding, "c") for binding in BINDINGS),
    commands.node_lost(1, 5),
    commands.node_gone(1, 5),
    commands.remove_node(4),
    commands.delete_queues_of_connection("c"),
    commands.delete_policy("/", "p"),
    commands.clear_topic_permissions("u", "/"),
    commands.clear_permissions("u", "/"),
    commands.delete_queue("/", "q"),
    commands.delete_exchange("/", "e", True),
    commands.delete_user("u"),
    commands.delete_vhost("v"),
)

scalars = st.sampled_from(
    (
        None,
        True,
        0,
        1,
        -1,
        2**31,
        2**64,
        10**30,
        1.5,
        float("nan"),
        float("inf"),
        "",
        "/",
        "q",
        "\udcff",
        "é" * 200,
    )
)
any_value = st.recursive(
    scalars,
    lambda inner: st.one_of(
        st.lists(inner, max_size=3),
        st.dictionaries(
            st.sampled_from(("a", "$table", "$float", "$time", "nodes", "size")), inner, max_size=2
        ),
    ),
    max_leaves=4,
)


@given(
    st.dictionaries(
        st.sampled_from(VALID_COMMANDS).flatmap(lambda c: st.sampled_from(sorted(c))), any_value, max_size=3
    )
)
def test_any_value_in_any_field(overrides: dict[str, Any]) -> None:
    overrides.pop("op", None)
    cluster = Cluster()
    for command in VALID_COMMANDS:
        applicable_overrides = {name: value for name, value in overrides.items() if name in command}
        for variant in ({**command, **applicable_overrides}, command):
            cluster.serial += 1
            stamped = commands.with_request_id(variant, 1, cluster.serial)
            cluster.metadata.apply(stamped)
    restored = Metadata()
    restored.restore(cluster.metadata.snapshot())
    assert restored.digest() == cluster.metadata.digest()
