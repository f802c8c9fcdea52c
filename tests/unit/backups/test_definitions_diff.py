"""Comparing saved definitions with those of a cluster."""

from __future__ import annotations

from typing import Any

import pytest

from brokers.domain.definition_items import Item, format_items


@pytest.mark.parametrize(
    ("first", "second", "is_different"),
    [
        ({"x-queue-type": "quorum"}, {}, False),
        ({"x-queue-type": "quorum"}, {"x-queue-type": "classic"}, True),
        ({"x-queue-type": "stream"}, {}, True),
        ({"x-max-length": 1}, {}, True),
    ],
)
def test_default_queue_type_is_not_a_difference(first: object, second: object, is_different: bool) -> None:
    for saved, present in ((first, second), (second, first)):
        fields = Item("queues", {"arguments": saved}).differing_fields(Item("queues", {"arguments": present}))
        assert bool(fields) == is_different


@pytest.mark.parametrize("node_default", ["classic", "quorum"])
@pytest.mark.parametrize("exported", ["classic", "quorum"])
def test_virtual_host_without_a_default_queue_type_has_that_of_the_node(
    monkeypatch: pytest.MonkeyPatch, node_default: str, exported: str
) -> None:
    monkeypatch.setenv("MQ_DEFAULT_QUEUE_TYPE", node_default)
    rabbitmq = Item("vhosts", {"name": "/", "metadata": {"default_queue_type": exported}})
    embedded = Item("vhosts", {"name": "/", "default_queue_type": ""})
    expected = [] if exported == node_default else ["default_queue_type"]
    assert rabbitmq.differing_fields(embedded) == embedded.differing_fields(rabbitmq) == expected


@pytest.mark.parametrize(
    ("section", "variant", "usual"),
    [
        (
            "vhosts",
            {"metadata": {"tags": "a, b", "description": "x"}, "description": "y"},
            {"tags": ["a", "b"], "description": "y"},
        ),
        ("users", {"tags": "", "limits": [], "password_hash": None}, {"tags": [], "limits": {}}),
        ("exchanges", {"durable": "false", "arguments": []}, {"durable": False, "arguments": {}}),
        (
            "queues",
            {"durable": "false", "arguments": {"x-queue-type": "undefined"}},
            {"durable": "false", "arguments": {}},
        ),
        (
            "parameters",
            {"component": "vhost-limits", "value": []},
            {"component": "vhost-limits", "value": {}},
        ),
        (
            "parameters",
            {"component": "operator_policy", "value": {"definition": [["max-length", 1]]}},
            {"component": "operator_policy", "value": {"definition": {"max-length": 1}}},
        ),
        ("global_parameters", {"value": []}, {"value": []}),
    ],
)
def test_variants_are_read_in_the_usual_notation(
    section: str, variant: dict[str, Any], usual: dict[str, Any]
) -> None:
    assert Item(section, variant).fields == usual


def test_value_of_another_type_is_read_as_empty_and_forwarded_unchanged() -> None:
    item = Item("exchanges", {"vhost": "/", "name": 5, "arguments": "x"})
    assert item.name == ""
    assert item.arguments == {}
    assert item.fields == item.row
    assert not item.has_valid_key
    assert not item.is_reserved, "an import must reject it, and not skip it as the default exchange"


def test_policy_with_a_fractional_priority_is_read() -> None:
    row = {"vhost": "/", "name": "p", "pattern": "", "priority": 1.5, "definition": {"max-length": 1}}
    policy = Item("policies", row).policy
    assert policy is not None
    assert policy.priority == 1


def test_binding_is_identified_by_its_routing_key_and_unordered_arguments() -> None:
    def binding(**fields: object) -> Item:
        return Item(
            "bindings",
            {"vhost": "/", "source": "e", "destination_type": "queue", "destination": "q", **fields},
        )

    assert binding() == binding(routing_key="", arguments=[]) != binding(routing_key="#")
    assert binding(arguments={"a": 1, "b": 2}) == binding(arguments={"b": 2, "a": 1}) != binding()
    assert (
        binding(arguments={"a": 1}).label
        == """binding 'e' → queue 'q' with key '' and {"a": 1} in vhost '/'"""
    )


def test_repeated_names_are_counted() -> None:
    items = [Item("permissions", {"user": user, "vhost": vhost}) for user, vhost in ("a1", "a2", "b1")]
    assert format_items(items) == "permissions: a (2), b"


def test_long_list_of_items_is_truncated() -> None:
    items = [Item("users", {"name": "ann"}), *(Item("queues", {"name": name}) for name in "jihgfedcba")]
    assert format_items(items) == "queues: a, b, c, d, e, f, g, h, +2; users: ann"
