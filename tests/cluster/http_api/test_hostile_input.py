"""Requests that must not stall a node, store unusable values, or flood the event timeline."""

from __future__ import annotations

import json

import httpx
import pytest

from brokers.embedded.engine.control.api import MAX_NAME_CHARACTERS
from brokers.embedded.http_api.messages import MAX_ITEM_BYTES
from brokers.embedded.http_api.prometheus.exposition import Exposition
from tests.cluster.harness import Cluster

LARGE = "x" * MAX_ITEM_BYTES
LONG_NAME = "x" * (MAX_NAME_CHARACTERS + 1)
MESSAGE = {"routing_key": "q", "payload": "", "payload_encoding": "string", "properties": {}}
PUBLISH = "exchanges/%2F/amq.default/publish"


def policy(pattern: str) -> str:
    return json.dumps({"pattern": pattern, "definition": {"max-length": 1}})


REQUESTS = {
    "nan": ("PUT", "global-parameters/p", '{"value": NaN}'),
    "infinity": ("POST", "definitions", '{"users": [{"name": 1e999}]}'),
    "surrogate": ("PUT", "users/u", r'{"tags": ["\ud800"]}'),
    "large arguments": ("PUT", "queues/%2F/q", json.dumps({"arguments": {"x": LARGE}})),
    "large properties": ("POST", PUBLISH, json.dumps({**MESSAGE, "properties": {"headers": {"x": LARGE}}})),
    "long user name": ("PUT", f"users/{LONG_NAME}", '{"password": "secret", "tags": ""}'),
    "long policy name": ("PUT", f"policies/%2F/{LONG_NAME}", policy("a")),
    "long operator policy name": ("PUT", f"operator-policies/%2F/{LONG_NAME}", policy("a")),
    "long pattern": ("PUT", "policies/%2F/p", policy("a|" * 10_000)),
    "expensive pattern": ("PUT", "policies/%2F/p", policy("((a|b)*a){1000}")),
    "overflowing pattern": (
        "GET",
        "health/checks/quorum-queues-without-elected-leaders/all-vhosts/pattern/a{99999999999}",
        "",
    ),
}


@pytest.mark.parametrize("name", REQUESTS)
def test_request_is_rejected(api: httpx.Client, name: str) -> None:
    method, path, body = REQUESTS[name]
    assert api.request(method, path, content=body).status_code == 400


def test_messages_are_not_size_limited_or_recorded(api: httpx.Client, cluster: Cluster) -> None:
    earlier = cluster.control.call("client_acts", {"since": 0})["rows"]
    assert api.put("queues/%2F/large", json={}).status_code == 201
    message = {**MESSAGE, "routing_key": "large", "payload": LARGE}
    assert api.post(PUBLISH, json=message).json() == {"routed": True}
    get = {"count": 10**15, "ackmode": "ack_requeue_false", "encoding": "auto"}
    assert [message["payload"] for message in api.post("queues/%2F/large/get", json=get).json()] == [LARGE]
    rows = cluster.control.call("client_acts", {"since": 0})["rows"]
    assert {row["resource"] for row in rows if row["name"] == "HTTP API" and row not in earlier} == {"queue"}


def test_fetched_messages_do_not_multiply_in_json(api: httpx.Client) -> None:
    def fetch(queue: str, count: int, **fields: object) -> list[dict[str, object]]:
        api.put(f"queues/%2F/{queue}", json={}).raise_for_status()
        for _ in range(count):
            api.post(PUBLISH, json={**MESSAGE, "routing_key": queue, **fields}).raise_for_status()
        get = {"count": count, "ackmode": "ack_requeue_false", "encoding": "auto"}
        return list(api.post(f"queues/%2F/{queue}/get", json=get).json())

    assert fetch("small", 1, payload="\0")[0]["payload_encoding"] == "string"
    assert fetch("zeros", 1, payload="\0" * (1 << 20))[0]["payload_encoding"] == "base64"
    assert len(fetch("headers", 20, properties={"headers": {"x": "x" * 120_000}})) == 18


def test_label_that_is_not_utf_8_does_not_fail_a_scrape() -> None:
    exposition = Exposition()
    exposition.add_sample("metric", "", 1, {"vhost": "a\udc80"})
    assert b"udc80" in exposition.encode("text/plain")[0]


def test_repeated_import_keeps_the_topology(cluster: Cluster) -> None:
    binding = {"vhost": "/", "source": "e", "destination": "q", "destination_type": "queue"}
    definitions = {
        "exchanges": [{"vhost": "/", "name": "e"}],
        "queues": [{"vhost": "/", "name": "q"}, {"vhost": [], "name": {}}],
        "bindings": [binding, {**binding, "routing_key": "k"}, {**binding, "arguments": {"a": 1}}],
    }
    for outcome in ("created", "kept"):
        result = cluster.control.call("import_definitions", {"definitions": definitions}, node="node1")
        assert result[outcome] == {"exchanges": 1, "queues": 1, "bindings": 3}
        assert len(result["rejected"]) == 1
