"""Renaming resources on restore, including every reference in the definitions."""

from __future__ import annotations

from typing import Any

import pytest

from brokers.backup_storage.errors import BackupError
from brokers.domain.content import DELAYED
from brokers.features.backups.renaming import Renaming, parse_lines, parse_rule

DEFINITIONS: dict[str, list[dict[str, Any]]] = {
    "vhosts": [{"name": "/"}, {"name": "shop"}],
    "users": [{"name": "orders"}],
    "permissions": [{"user": "orders", "vhost": "shop", "read": "orders"}],
    "topic_permissions": [{"user": "orders", "vhost": "/", "exchange": "news", "read": ".*"}],
    "policies": [
        {"vhost": "/", "name": "news", "pattern": "^orders", "definition": {"dead-letter-exchange": "news"}}
    ],
    "exchanges": [
        {"vhost": "/", "name": "news", "type": "topic", "arguments": {}},
        {"vhost": "/", "name": "other", "type": "fanout", "arguments": {"alternate-exchange": "news"}},
    ],
    "queues": [
        {"vhost": "/", "name": "orders", "arguments": {"x-dead-letter-exchange": "news"}},
        {
            "vhost": "/",
            "name": "dead",
            "arguments": {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "orders"},
        },
        {"vhost": "shop", "name": "orders", "arguments": {}},
    ],
    "bindings": [
        {
            "vhost": "/",
            "source": "news",
            "destination_type": "queue",
            "destination": "orders",
            "arguments": {"news": "orders"},
        },
        {
            "vhost": "/",
            "source": "other",
            "destination_type": "exchange",
            "destination": "news",
            "arguments": {},
        },
    ],
}
NAMES = [
    ("queue", "/", "orders", "old"),
    ("exchange", "/", "news", "archive"),
    ("vhost", "", "shop", "store"),
]


def test_all_references_are_renamed() -> None:
    new = Renaming.parse(NAMES).apply(DEFINITIONS)
    assert [row["name"] for row in new["vhosts"]] == ["/", "store"]
    assert new["users"] == DEFINITIONS["users"]
    assert new["permissions"] == [{"user": "orders", "vhost": "store", "read": "orders"}]
    assert new["topic_permissions"][0]["exchange"] == "archive"
    assert new["policies"][0]["name"] == "news"
    assert new["policies"][0]["definition"] == {"dead-letter-exchange": "archive"}
    assert [row["name"] for row in new["exchanges"]] == ["archive", "other"]
    assert new["exchanges"][1]["arguments"] == {"alternate-exchange": "archive"}
    assert [(row["vhost"], row["name"]) for row in new["queues"]] == [
        ("/", "old"),
        ("/", "dead"),
        ("store", "orders"),
    ]
    assert new["queues"][0]["arguments"] == {"x-dead-letter-exchange": "archive"}
    assert new["queues"][1]["arguments"]["x-dead-letter-routing-key"] == "old"
    assert new["bindings"][0]["source"] == "archive"
    assert new["bindings"][0]["destination"] == "old"
    assert new["bindings"][0]["arguments"] == {"news": "orders"}
    assert new["bindings"][1]["source"] == "other"
    assert new["bindings"][1]["destination"] == "archive"


def test_messages_are_restored_to_renamed_queues() -> None:
    renaming = Renaming.parse(NAMES, "copy.")
    assert renaming.target(("/", "orders")) == ("/", "old")
    assert renaming.target(("/", "dead")) == ("/", "copy.dead")
    assert renaming.target(("shop", "orders")) == ("store", "copy.orders")
    assert renaming.target(("/", "news", DELAYED)) == ("/", "archive", DELAYED)


def test_unknown_names_and_collisions_are_detected() -> None:
    assert Renaming.parse([("queue", "/", "ordres", "old")]).unknown_names(DEFINITIONS) == ["ordres"]
    assert Renaming.parse(NAMES).unknown_names(DEFINITIONS) == []
    assert Renaming.parse([("queue", "/", "orders", "dead")]).collisions(DEFINITIONS) == ["dead"]
    assert Renaming.parse([("vhost", "", "shop", "/")]).collisions(DEFINITIONS) == ["/", "orders"]
    assert Renaming.parse(NAMES).collisions(DEFINITIONS) == []


@pytest.mark.parametrize(
    ("names", "error"),
    [
        ([("queue", "/", "a", "")], "1 to 255 bytes"),
        ([("queue", "/", "a", "é" * 128)], "1 to 255 bytes"),
        ([("exchange", "/", "a", "amq.a")], "reserved by the broker"),
        ([("queue", "/", "a", "b"), ("queue", "/", "a", "c")], "renamed more than once"),
        ([("user", "/", "a", "b")], "Cannot rename a 'user'"),
    ],
)
def test_invalid_renames_are_rejected(names: list[tuple[str, ...]], error: str) -> None:
    with pytest.raises(BackupError, match=error):
        Renaming.parse(names)


def test_rename_lines_are_parsed() -> None:
    text = 'queue / orders "the old orders"\n\n  exchange / news archive\nvhost shop store\n'
    assert parse_lines(text) == [
        ["queue", "/", "orders", "the old orders"],
        ["exchange", "/", "news", "archive"],
        ["vhost", "", "shop", "store"],
    ]
    with pytest.raises(BackupError, match="Cannot parse the line"):
        parse_lines('queue / "orders old')
    with pytest.raises(BackupError, match="not a valid rename rule"):
        parse_rule(["queue", "orders", "old"])
