"""Shovels and federation in the management API, the CLI and the nodes' metrics."""

from __future__ import annotations

import json
from contextlib import closing

import httpx
import pytest

from brokers.embedded.http_api.gateway import Gateway
from brokers.embedded.http_api.prometheus.exposition import Exposition
from brokers.embedded.http_api.prometheus.scrape import NodeExporter
from tests.cluster.ctl.runner import Ctl
from tests.cluster.harness import Cluster

SHOVEL = {"src-uri": "amqp://app:hunter2@", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b"}
PATH = "parameters/shovel/%2F/s"


def scrape_all_nodes(cluster: Cluster) -> str:
    exposition = Exposition()
    for node in cluster.names:
        with closing(Gateway(lambda: cluster.control, node)) as gateway:
            NodeExporter(exposition, gateway).add_per_object()
    return exposition.encode("")[0].decode()


def test_only_an_export_has_passwords(cluster: Cluster, api: httpx.Client) -> None:
    ctl = Ctl(cluster.config.home)
    output = ctl(f"set_parameter shovel s '{json.dumps(SHOVEL)}'") + ctl("list_parameters")
    assert api.put(PATH, json=api.get(PATH).json()).status_code == 204
    output += [api.get(path).raise_for_status().text for path in ("parameters", PATH, "shovels/vhost/%2F/s")]
    assert "hunter2" not in str(output)
    [exported] = api.get("definitions").json()["parameters"]
    assert exported["value"] == SHOVEL
    assert exported["owner"] == "guest"
    ctl("clear_parameter shovel s")
    assert api.delete(PATH).status_code == 404


def test_policymaker_is_limited_to_own_vhosts_and_upstreams(api: httpx.Client) -> None:
    api.put("vhosts/team")
    api.put("users/ann", json={"password": "secret", "tags": "policymaker"})
    api.put("permissions/team/ann", json={"configure": "", "write": "", "read": ""})
    api.put("parameters/federation-upstream/team/u", json={"value": {"uri": "amqp:///%2F"}})
    api.auth = ("ann", "secret")
    assert "vhost '/' refused" in api.put("parameters/shovel/team/s", json={"value": SHOVEL}).text
    policy = {"pattern": "", "definition": {"federation-upstream": "u"}}
    assert "another user" in api.put("policies/team/p", json=policy).text
    own = SHOVEL | dict.fromkeys(("src-uri", "dest-uri"), "amqp:///team")
    assert api.put("parameters/shovel/team/s", json={"value": own}).status_code == 201
    assert [api.delete("shovels/vhost/team/s").status_code for _ in range(2)] == [204, 204]
    assert api.delete("shovels/vhost/%2F/s").status_code == 401


def test_shovel_status_and_restart(cluster: Cluster, api: httpx.Client) -> None:
    ctl = Ctl(cluster.config.home)
    queue = {"name": "b", "arguments": {"x-queue-type": "quorum"}}
    parameter = {"component": "shovel", "name": "s", "value": SHOVEL}
    api.post("definitions/%2F", json={"parameters": [parameter], "queues": [queue]}).raise_for_status()
    cluster.wait_for(lambda: '"running"' in api.get("shovels/%2F").text, "the shovel runs")
    assert api.get("queues/%2F/b").json()["type"] == "quorum"
    for sample in ('rabbitmq_shovel_dynamic{status="running"} 1', "mqconsole_link_forwarded_total{"):
        cluster.wait_for(lambda: scrape_all_nodes(cluster).count(sample) == 1, sample)  # noqa: B023  used at once
    assert "\tamqp://\ta\t" in ctl("shovel_status")[-1]
    assert api.delete("shovels/vhost/%2F/s/restart").status_code == 204
    ctl("restart_shovel s")
    ctl("delete_shovel s")
    assert ctl.run("restart_shovel s").code == 69


def test_federation_status_and_restart(cluster: Cluster, api: httpx.Client) -> None:
    ctl = Ctl(cluster.config.home)
    api.put("vhosts/up")
    api.put("parameters/federation-upstream/%2F/u", json={"value": {"uri": "amqp:///up"}})
    api.put("policies/%2F/p", json={"pattern": "^amq.topic$", "definition": {"federation-upstream": "u"}})
    [link] = cluster.wait_for(
        lambda: [row for row in api.get("federation-links").json() if row["status"] == "running"],
        "the link runs",
    )
    assert [link[key] for key in ("upstream", "exchange", "uri")] == ["u", "amq.topic", "amqp:///up"]
    assert api.delete(f"federation-links/vhost/%2F/{link['id']}/{link['node']}/restart").status_code == 204
    ctl(f"restart_federation_link {link['id']}")
    cluster.control.call("pause_link", {"component": "federation-upstream", "name": "u"})
    cluster.wait_for(lambda: "paused" in api.get("federation-links/state/down").text, "the link is paused")
    assert link["id"] in ctl("federation_status --only-down")[-1]
    ctl("clear_parameter federation-upstream u")


def test_backlog_metric_includes_the_messages_of_a_blocked_shovel(
    cluster: Cluster, api: httpx.Client
) -> None:
    api.put("queues/%2F/held", json={"durable": True})
    message = {"routing_key": "held", "properties": {}, "payload": "", "payload_encoding": "string"}
    api.post("exchanges/%2F/amq.default/publish", json=message).raise_for_status()
    value = {"src-uri": "amqp://", "src-queue": "held", "dest-uri": "amqp://", "dest-exchange": "amq.direct"}
    api.put(PATH, json={"value": value}).raise_for_status()
    labels = '{id="",kind="shovel",name="s",vhost="/"}'
    samples = {f"mqconsole_link_{name}_messages{labels} 1.0" for name in ("backlog", "unacked")}
    cluster.wait_for(lambda: samples <= set(scrape_all_nodes(cluster).splitlines()), "the message is counted")
    api.delete(PATH)


@pytest.mark.parametrize("is_deleted", [True, False])
def test_import_keeps_an_ordinary_queue_with_the_name_of_a_session(
    api: httpx.Client, is_deleted: bool
) -> None:
    queue = "mqtt-subscription-plainqos1"
    path = f"queues/%2F/{queue}"
    bindings = f"bindings/%2F/e/amq.topic/q/{queue}"
    api.put(path, json={"durable": True}).raise_for_status()
    api.post(bindings, json={"routing_key": "plain"}).raise_for_status()
    export = api.get("definitions/%2F").json()
    if is_deleted:
        api.delete(path).raise_for_status()
    else:
        api.delete(f"{bindings}/plain").raise_for_status()
        export["product_name"] = "RabbitMQ"
    api.post("definitions/%2F", json=export).raise_for_status()
    assert [row["routing_key"] for row in api.get(bindings).json()] == ["plain"]
    api.delete(path).raise_for_status()


def test_imported_mqtt_session_reports_its_backlog_under_the_name_of_its_queue(
    cluster: Cluster, api: httpx.Client
) -> None:
    name = "mqtt-subscription-tillqos1"
    binding = {
        "source": "amq.topic",
        "destination": name,
        "destination_type": "queue",
        "routing_key": "prices.#",
    }
    definitions = {"queues": [{"vhost": "/", "name": name}], "bindings": [{"vhost": "/", **binding}]}
    api.post("definitions", json=definitions).raise_for_status()
    message = {
        "routing_key": "prices.tea",
        "properties": {"delivery_mode": 2},
        "payload": "",
        "payload_encoding": "string",
    }
    api.post("exchanges/%2F/amq.topic/publish", json=message).raise_for_status()
    cluster.wait_for(
        lambda: api.get(f"queues/%2F/{name}").json().get("messages") == 1, "the message is counted"
    )
    assert api.get("queues/%2F/mqtt-subscription-otherqos1").status_code == 404
