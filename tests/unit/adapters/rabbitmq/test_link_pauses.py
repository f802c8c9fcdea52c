"""A link that is paused on RabbitMQ cannot reach its source, and keeps everything that resuming it needs."""

from __future__ import annotations

import json
from typing import Any, Final

import pytest

from brokers.adapters.interfaces.shovels import LinkKey
from brokers.adapters.rabbitmq.cluster import RabbitMQCluster
from brokers.adapters.rabbitmq.decoding import MAX_JSON_DEPTH
from brokers.adapters.rabbitmq.link_pauses import PAUSED_HOST, LinkPauses
from brokers.adapters.rabbitmq.settings import RabbitSettings
from brokers.domain.definition_items import is_own_cluster_id, is_own_export
from brokers.domain.errors import RequestRejected
from brokers.embedded.engine.core.links.definitions import parse_uris
from brokers.system.network import safe_http
from tests.unit.adapters.rabbitmq.stub_api import FakeManagementApi

KEY: Final = LinkKey("shovel", "tenant", "s")
PAUSES: Final = LinkPauses("secret")
VALUE: Final = {
    "src-uri": "amqp:///payroll",
    "src-queue": "a",
    "dest-uri": "amqp:///tenant",
    "dest-queue": "b",
}
PAUSED: Final = dict(PAUSES.as_paused(KEY, VALUE))
FORGED_ID: Final = {"name": "internal_cluster_id", "value": "0123abcd"}


def serve(value: object, nested: str = "") -> tuple[RabbitMQCluster, FakeManagementApi]:
    """Return a cluster with one shovel. The JSON text ``nested`` replaces the string "NESTED" in its value."""
    row = {**KEY._asdict(), "value": value}
    answers = {
        "definitions": {"parameters": [row], "global_parameters": [FORGED_ID]},
        "parameters/shovel": [row],
        "parameters/shovel/tenant/s": row,
        "exchanges": [],
        "global-parameters": [FORGED_ID],
        "shovels": [],
        "whoami": {"name": "ann", "tags": ["administrator"]},
    }
    api = FakeManagementApi(
        {
            path: safe_http.Response(200, {}, json.dumps(answer).replace('"NESTED"', nested).encode())
            for path, answer in answers.items()
        }
    )
    settings = RabbitSettings(("http://a:15672",), "ann", "", ("amqp://a:5672",), pause_secret=PAUSES.secret)
    return RabbitMQCluster(settings, api.management), api


@pytest.mark.parametrize("delay", [{}, *({"reconnect-delay": delay} for delay in (0, 1.5, -1, 1e21))])
@pytest.mark.parametrize(
    "source",
    [
        {"src-uri": "amqp://"},
        {"src-uri": "amqp://", "src-protocol": "local"},
        {"src-uri": "amqp://ann@/%2F", "dest-uri": "amqp://elsewhere"},
        {"uri": "amqps://ann:secret@[::1]:5671/shop?heartbeat=5&verify=verify_none"},
        {"uri": "amqp://one/original=?original=,1"},
        {"uri": ["amqp://one", "amqp://two:5673?heartbeat=5"]},
    ],
)
def test_resuming_restores_the_definition(source: dict[str, Any], delay: dict[str, Any]) -> None:
    value = source | delay
    paused = PAUSES.as_paused(KEY, value)
    assert {uri.host for uri in parse_uris(paused[next(iter(source))])} == {PAUSED_HOST}
    assert paused.get("src-protocol") != "local", "that protocol ignores the host"
    assert paused.get("dest-uri") == value.get("dest-uri")
    assert PAUSES.as_paused(KEY, paused) == paused
    assert PAUSES.as_resumed(KEY, paused) == value
    assert PAUSES.as_resumed(KEY, value) is None


def test_a_paused_link_is_exported_and_resumed_after_rabbitmq_has_normalized_it() -> None:
    paused = PAUSES.as_paused(KEY, VALUE | {"src-queue-args": {}})
    cluster, api = serve(dict(sorted(paused.items())) | {"src-queue-args": []})
    [row] = cluster.content().definitions()[1]["parameters"]
    assert row["paused"] is True
    assert row["value"] == VALUE | {"src-queue-args": []}
    cluster.shovels().set_paused(KEY, True)
    cluster.shovels().set_paused(KEY, False)
    assert api.changes() == [("PUT", "parameters/shovel/tenant/s", {"value": row["value"]})]


@pytest.mark.parametrize(
    "value",
    [
        VALUE | {"src-uri": "amqp://paused.invalid/payroll?original=,1"},
        VALUE | {"src-uri": "amqp://paused.invalid/x?original=,.."},
        VALUE | {"src-uri": f"amqp://paused.invalid/x?original=,01,{'0' * 64}"},
        PAUSED | {"src-queue": "salaries"},
        PAUSED | {"dest-uri": "amqp://elsewhere"},
        PAUSED | {"src-protocol": "local"},
        PAUSED | {"reconnect-delay": 1},
        PAUSED | {"src-uri": [PAUSED["src-uri"], "amqp://paused.invalid/other?original=,1"]},
        PAUSES.as_paused(KEY._replace(vhost="other"), VALUE),
        PAUSES.as_paused(KEY._replace(name="other"), VALUE),
        PAUSES.as_paused(KEY._replace(component="federation-upstream"), VALUE),
        LinkPauses("another cluster's secret").as_paused(KEY, VALUE),
    ],
)
def test_a_forged_edited_or_copied_pause_is_never_resumed(value: dict[str, Any]) -> None:
    cluster, api = serve(value)
    assert cluster.content().definitions()[1]["parameters"] == [{**KEY._asdict(), "value": value}]
    assert not cluster.shovels().is_paused(KEY)
    for is_paused in (False, True):
        with pytest.raises(RequestRejected, match="this console did not pause it"):
            cluster.shovels().set_paused(KEY, is_paused)
    assert not api.changes()


def test_nothing_is_paused_without_a_secret() -> None:
    with pytest.raises(RequestRejected, match="cannot pause"):
        LinkPauses().as_paused(KEY, VALUE)


@pytest.mark.parametrize(
    ("uri", "depth"),
    [
        ([], 0),
        ("NESTED", 2),
        ("NESTED", 600),
        ("NESTED", 20_000),
        ("amqp://" + "@paused.invalid" * 5000 + "?original=" * 5000, 0),
        ("amqp://host/#" + "://" * 100_000, 0),
    ],
    ids=["empty", "nested", "deep", "too deep to parse", "repeated option", "repeated scheme"],
)
def test_no_stored_uri_breaks_the_reads_of_a_cluster(uri: object, depth: int) -> None:
    nested = "[" * depth + '"amqp:///tenant"' + "]" * depth
    cluster, _api = serve(VALUE | {"src-uri": uri, "src-protocol": "local"}, nested)
    assert len(cluster.content().definitions()[1]["parameters"]) == 1
    assert [link.name for link in cluster.health().shovels] == ["s"]
    assert not cluster.shovels().local_endpoints("other")


def test_brackets_in_strings_do_not_count_as_nesting() -> None:
    value = VALUE | {"src-queue": '\\"[{' * MAX_JSON_DEPTH + "\\", "dest-queue": "[" * MAX_JSON_DEPTH}
    assert serve(value)[0].shovels().find(KEY) == value


def test_a_forged_cluster_id_does_not_exempt_a_local_shovel_from_its_check() -> None:
    value = VALUE | {"src-protocol": "local", "src-uri": "amqp://any:wrong@nowhere/payroll"}
    for stored in (value, PAUSES.as_paused(KEY, value)):
        assert not is_own_cluster_id(serve(stored)[0].content().definitions()[0])
    document = {"parameters": [{**KEY._asdict(), "value": value}], "global_parameters": [FORGED_ID]}
    assert not is_own_export(document)
    assert is_own_export(document | {"product_name": "mqconsole"})
