"""Exchanges, bindings, changes to queues, and messages in the management HTTP API."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import httpx

from tests.cluster.clients import channel_on, count, get
from tests.cluster.harness import Cluster
from tests.cluster.management_api import management_api

APP = ("app", "secret")
QUEUE = "queues/%2F/q"
DURABLE = {"durable": True}


def message(payload: str = "hello", **fields: object) -> dict[str, object]:
    return {"routing_key": "q", "properties": {}, "payload": payload, "payload_encoding": "string", **fields}


def publish(api: httpx.Client, payload: str = "hello", **fields: object) -> httpx.Response:
    return api.post("exchanges/%2F/amq.default/publish", json=message(payload, **fields))


def fetch(api: httpx.Client, ackmode: str = "ack_requeue_true", **fields: object) -> Any:
    body = {"count": "10", "ackmode": ackmode, "encoding": "auto", **fields}
    return api.post(f"{QUEUE}/get", json=body).raise_for_status().json()


def add_user(cluster: Cluster, pattern: str | None, tag: str = "management") -> None:
    cluster.control.call("set_user", {"name": "app", "password": "secret", "tags": [tag]})
    if pattern is not None:
        patterns = dict.fromkeys(("configure", "write", "read"), pattern)
        cluster.control.call("set_permissions", {"user": "app", "vhost": "/", **patterns})


def test_exchange_is_declared_listed_and_deleted(api: httpx.Client, cluster: Cluster) -> None:
    path = "exchanges/%2F/x"
    body = {"type": "topic", "durable": "true", "arguments": {"a": [1.5]}}
    assert [api.put(path, json=body).status_code for _ in range(2)] == [201, 204]
    assert api.put(path, json={}).json()["reason"].startswith("inequivalent arg 'type'")
    cluster.control.call(
        "set_policy", {"name": "p", "pattern": "x", "definition": {"alternate-exchange": "y"}}
    )
    exchange = api.get(path).json()
    assert exchange["durable"] is True
    assert exchange["arguments"] == {"a": [1.5]}
    assert exchange["policy"] == "p"
    names = [item["name"] for item in api.get("exchanges").json()]
    assert names[0] == ""
    assert names[-1] == "x"
    assert api.get("exchanges/%2F/amq.default").json()["name"] == ""
    api.post("bindings/%2F/e/x/e/amq.topic", json={}).raise_for_status()
    assert api.delete(f"{path}?if-unused=true").json()["reason"] == "exchange 'x' in vhost '/' in use"
    assert [api.delete(path).status_code for _ in range(2)] == [204, 404]
    assert api.delete("exchanges/%2F/amq.direct").status_code == 401


def test_binding_is_found_and_deleted_at_its_location(api: httpx.Client) -> None:
    api.put(QUEUE).raise_for_status()
    binding = {"routing_key": "a/b c.#", "arguments": {"n": 1}}
    response = api.post("bindings/%2F/e/amq.topic/q/q", json=binding)
    assert response.status_code == 201
    location = response.url.join(response.headers["location"])
    document = api.get(location).json()
    assert document.items() >= binding.items()
    default, listed = api.get(f"{QUEUE}/bindings").json()
    assert default["source"] == ""
    assert default["properties_key"] == "q"
    assert listed == document
    assert api.get("bindings").json() == [default, document]
    assert api.get("exchanges/%2F/amq.default/bindings/source").json() == [default]
    assert api.get("exchanges/%2F/amq.topic/bindings/source").json() == [document]
    assert api.get("exchanges/%2F/q/bindings/destination").json() == []
    assert [api.delete(location).status_code for _ in range(2)] == [204, 404]
    missing = api.post("bindings/%2F/e/amq.topic/q/other", json={})
    assert missing.json() == {"error": "not_found", "reason": "no queue 'other' in vhost '/'"}


def test_queue_can_be_redeclared_over_amqp_purged_and_deleted(api: httpx.Client, cluster: Cluster) -> None:
    body = {"durable": True, "arguments": {"x-message-ttl": 2**32, "x-single-active-consumer": True}}
    assert [api.put(QUEUE, json=body).status_code for _ in range(2)] == [201, 204]
    with channel_on(cluster, "node2") as channel:
        channel.queue_declare("q", **body)
    assert publish(api).json() == {"routed": True}
    assert api.delete(f"{QUEUE}?if-empty=true").json()["reason"] == "queue 'q' in vhost '/' not empty"
    assert api.delete(f"{QUEUE}/contents").status_code == 204
    assert [api.delete(f"{QUEUE}?if-empty=true").status_code for _ in range(2)] == [204, 404]
    assert publish(api).json() == {"routed": False}


def test_get_settles_messages_as_the_ackmode_says(api: httpx.Client, cluster: Cluster) -> None:
    api.put("queues/%2F/dead", json=DURABLE).raise_for_status()
    # A preview must not use the only delivery attempt.
    arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead", "x-delivery-limit": 0}
    api.put(QUEUE, json={**DURABLE, "arguments": arguments}).raise_for_status()
    for payload in "abc":
        publish(api, payload).raise_for_status()
    first = [(item["payload"], item["message_count"], item["redelivered"]) for item in fetch(api)]
    assert first == [("a", 2, False), ("b", 1, False), ("c", 0, False)]
    assert [item["redelivered"] for item in fetch(api, "reject_requeue_true")] == [True] * 3
    assert [item["payload"] for item in fetch(api, "ack_requeue_false", count=2)] == ["a", "b"]
    assert [item["payload"] for item in fetch(api, "reject_requeue_false")] == ["c"]
    assert fetch(api) == []
    with channel_on(cluster, "node2") as channel:
        assert get(channel, "dead")[2] == b"c"
        assert count(channel, "dead") == 0


def test_properties_and_large_payloads_are_preserved(api: httpx.Client) -> None:
    api.put(QUEUE).raise_for_status()
    properties = {"headers": {"a": {"$time": 1}}, "timestamp": 5, "delivery_mode": 2, "user_id": "guest"}
    payload = "é" * 200_000
    publish(api, payload, properties={**properties, "unknown": 1}).raise_for_status()
    publish(api, "/w==", payload_encoding="base64").raise_for_status()
    text, binary = fetch(api)
    assert text["payload"] == payload
    assert text["properties"] == properties
    assert binary["payload"] == "/w=="
    assert binary["payload_encoding"] == "base64"
    assert binary["properties"] == []
    text, _ = fetch(api, truncate="2", encoding="base64")
    assert text["payload"] == "w6k="
    assert text["payload_bytes"] == 400_000


def test_publish_follows_the_rules_for_amqp_clients(api: httpx.Client) -> None:
    api.put(QUEUE, json={"arguments": {"x-max-length": 1, "x-overflow": "reject-publish"}}).raise_for_status()
    forged = publish(api, properties={"user_id": "bob"})
    assert forged.json()["reason"].startswith("406 PRECONDITION_FAILED - user_id property set to 'bob'")
    internal = api.post("exchanges/%2F/amq.rabbitmq.trace/publish", json=message())
    assert internal.json()["reason"].startswith("403 ACCESS_REFUSED - cannot publish to internal exchange")
    assert publish(api, routing_key="other", properties={"headers": {"BCC": ["q"]}}).json()["routed"]
    assert publish(api).status_code == 400
    assert [item["routing_key"] for item in fetch(api)] == ["other"]


def test_permissions_of_the_user_apply(api: httpx.Client, cluster: Cluster) -> None:
    add_user(cluster, r"^(own|amq\.topic)$")
    topics = {"user": "app", "vhost": "/", "exchange": "amq.topic", "write": "^own", "read": "^own"}
    cluster.control.call("set_topic_permissions", topics)
    api.put(QUEUE).raise_for_status()
    api.auth = APP
    own = {"routing_key": "own"}
    for method, path, body, status in [
        ("PUT", "queues/%2F/own", {}, 201),
        ("PUT", "queues/%2F/other", {}, 401),
        ("PUT", "exchanges/%2F/other", {}, 401),
        ("DELETE", QUEUE, {}, 401),
        ("DELETE", f"{QUEUE}/contents", {}, 401),
        ("POST", f"{QUEUE}/get", {"count": 1, "ackmode": "ack_requeue_true", "encoding": "auto"}, 401),
        ("POST", "bindings/%2F/e/amq.topic/q/q", own, 401),
        ("POST", "bindings/%2F/e/amq.topic/q/own", {"routing_key": "#"}, 401),
        ("POST", "bindings/%2F/e/amq.topic/q/own", own, 201),
        ("POST", "exchanges/%2F/amq.default/publish", message(), 400),
        ("POST", "exchanges/%2F/amq.topic/publish", message(), 400),
        ("POST", "exchanges/%2F/amq.topic/publish", message(**own), 200),
        ("POST", "rebalance/queues", {}, 401),
    ]:
        assert api.request(method, path, json=body).status_code == status, (method, path, body)


def test_only_administrators_see_virtual_hosts_without_permissions(
    api: httpx.Client, cluster: Cluster
) -> None:
    api.put(QUEUE).raise_for_status()
    api.auth = APP
    add_user(cluster, None, "monitoring")
    assert api.get("exchanges").json() == api.get("bindings").json() == []
    assert api.get("exchanges/%2F").status_code == 401
    add_user(cluster, None, "administrator")
    for path in ("bindings", "bindings/%2F", "queues", "queues/detailed", "queues/%2F"):
        assert len(api.get(path).json()) == 1, path
    assert api.delete(QUEUE).status_code == publish(api).status_code == 401


def test_console_vhost_is_unreachable(api: httpx.Client, cluster: Cluster) -> None:
    login = ("amq.console", cluster.config.console_password())
    with channel_on(cluster, "node1", login, "amq.console") as channel:
        channel.queue_declare("tasks", durable=True)
        assert {item["vhost"] for item in api.get("exchanges").json() + api.get("bindings").json()} == {"/"}
        assert api.put("queues/amq.console/q").json() == {"error": "not_found", "reason": "vhost_not_found"}
        assert api.delete("queues/amq.console/tasks").status_code == 404
        channel.queue_delete("tasks")  # Resetting the cluster leaves this virtual host unchanged.


def test_exclusive_queues_and_vhost_limits_apply(api: httpx.Client, cluster: Cluster) -> None:
    with channel_on(cluster, "node2") as channel:
        channel.queue_declare("q", exclusive=True)
        assert api.delete(QUEUE).json()["reason"].startswith("cannot obtain exclusive access")
        body = {"count": 1, "ackmode": "ack_requeue_false", "encoding": "auto"}
        assert api.post(f"{QUEUE}/get", json=body).json()["reason"].startswith("405 RESOURCE_LOCKED")
        cluster.control.call("set_vhost_limits", {"limits": {"max-queues": 1}})
        assert "limit" in api.put("queues/%2F/other").json()["reason"]


def test_direct_connections_end_with_their_request(api: httpx.Client, cluster: Cluster) -> None:
    cluster.control.call("set_user", {"name": "app", "password": "secret", "limits": {"max-connections": 1}})
    add_user(cluster, ".*")
    api.auth = APP
    assert publish(api, properties={"user_id": "bob"}).status_code == 400
    assert [publish(api).status_code for _ in range(2)] == [200, 200]
    cluster.control.call("set_user_limits", {"user": "app", "limits": {"max-connections": 0}})
    assert publish(api).status_code == 401


def test_replicas_are_added_and_removed(api: httpx.Client, cluster: Cluster) -> None:
    def wait_for_replicas(*nodes: str) -> None:
        cluster.wait_for(
            lambda: {item["node"] for item in cluster.queue("q")["replicas"]} == set(nodes), "the replicas"
        )

    api.put(QUEUE, json=DURABLE).raise_for_status()
    path = "queues/quorum/%2F/q/replicas"
    member = {"node": "node3"}
    assert api.request("DELETE", f"{path}/delete", json=member).status_code == 204
    wait_for_replicas("node1", "node2")
    assert [api.post(f"{path}/add", json=member).status_code for _ in range(2)] == [204, 204]
    wait_for_replicas("node1", "node2", "node3")
    assert api.post(f"{path}/add", json={"node": "node9"}).json()["reason"] == "Node is not a cluster member"
    assert api.delete("queues/quorum/replicas/on/node2/shrink").status_code == 204
    wait_for_replicas("node1", "node3")
    growth = {"vhost_pattern": ".*", "queue_pattern": "^q$", "strategy": "even"}
    assert api.post("queues/quorum/replicas/on/node2/grow", json=growth).status_code == 204
    wait_for_replicas("node1", "node2", "node3")
    assert api.post("rebalance/queues").status_code == 204


def test_aliveness_test_checks_the_virtual_host(api: httpx.Client) -> None:
    assert api.get("aliveness-test/%2F").json() == {"status": "ok"}
    assert api.get("aliveness-test/other").status_code == 404


def test_publish_is_refused_during_an_alarm(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(nodes=1, env={"MQ_MEMORY_LIMIT": str(1 << 20)}).start()
    cluster.wait_for(lambda: cluster.snapshot()["nodes"][0]["alarms"], "the memory alarm")
    with management_api(cluster) as api:
        api.put(QUEUE).raise_for_status()
        response = publish(api)
        assert response.status_code == 503
        assert "memory" in response.json()["reason"]
        assert fetch(api) == []
