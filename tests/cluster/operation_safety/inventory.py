"""Lists the messages and objects of a cluster, without the console's adapters and without statistics."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from brokers.domain.types import CONSOLE_VHOST
from brokers.embedded.engine.core.mqtt.topics import RETAINED_QUEUE
from tests.cluster.harness import Cluster

MARKER: Final = "tracked:"
"""The start of the body of each message that the test has published. The rest is unique."""
NAME_FIELDS: Final = {
    "vhosts": ("vhost", "name"),
    "users": ("user", "name"),
    "permissions": ("permission", "user"),
    "topic_permissions": ("permission", "user"),
    "policies": ("policy", "name"),
    "exchanges": ("exchange", "name"),
    "queues": ("queue", "name"),
    "bindings": ("binding", "source"),
    "parameters": ("link", "name"),
}
"""For each section of the definitions, the kind of its items and the field that names them."""


class Item(NamedTuple):
    """An object, or a message in the queue or exchange ``name``. A user has the name of its virtual host."""

    kind: str
    vhost: str
    name: str
    detail: str = ""
    """The body of a message, the destination of a binding, or the exchange of a topic permission."""


def list_items(cluster: Cluster, node: str) -> Iterator[Item]:
    """Yield the definitions, and the messages that the queues' leaders hold. Raises ``ControlError``."""

    def call(method: str, **params: Any) -> Any:
        return cluster.control.call(method, params, node=node)

    def read(method: str, vhost: str, name: str, item_kind: str = "message", **params: Any) -> Iterator[Item]:
        for message in call(method, vhost=vhost, name=name, max_bytes=200, **params)["messages"]:
            if message["payload"].startswith(MARKER):
                yield Item(item_kind, vhost, name, message["payload"])

    call("check_vhost", vhost="/")  # This waits until a majority has confirmed the node's metadata.
    for section, rows in call("list_definitions", sections=list(NAME_FIELDS)).items():
        kind, name_field = NAME_FIELDS[section]
        for row in rows:
            name = row[name_field]
            vhost = row.get("vhost", name)
            if vhost == CONSOLE_VHOST or "mqtt" in row.get("destination", ""):
                continue
            yield Item(kind, vhost, name, row.get("destination") or row.get("exchange", ""))
            if kind == "queue":
                yield from read("history" if name == "stream" else "browse", vhost, name)
                if name == "consumed":
                    yield from read("history", vhost, name, "history")
                elif "mqtt" in name and name != RETAINED_QUEUE:
                    for session in call("list_mqtt_sessions", vhost=vhost)["rows"]:
                        yield Item("session", vhost, session["client_id"])
            elif row.get("type") == "x-delayed-message":
                yield from read("browse", vhost, name, kind="delayed")
    # Definitions leave out exclusive queues.
    for queue in call("snapshot")["queues"]:
        if queue["name"] == "exclusive":
            yield Item("queue", queue["vhost"], queue["name"])
            yield from read("browse", queue["vhost"], queue["name"])


def list_backups(store: Path) -> Iterator[Item]:
    return (Item("backup", "", manifest.parent.name) for manifest in store.glob("*/manifest*"))


def find_missing(before: set[Item], after: set[Item]) -> Counter[Item]:
    """Count the items that have disappeared. A message that has moved to another queue has not."""
    moved = {item.detail for item in after - before if item.kind == "message"}
    return Counter(
        item._replace(detail="") if item.kind in ("message", "history") else item
        for item in before - after
        if item.detail not in moved
    )
