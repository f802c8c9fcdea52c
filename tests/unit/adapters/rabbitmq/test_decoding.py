"""Decoding the responses of the management API, including values that do not have their usual type."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, Final

import msgspec
import pytest

from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.cluster import RabbitMQCluster
from brokers.adapters.rabbitmq.decoding import select_columns
from brokers.adapters.rabbitmq.settings import RabbitSettings
from brokers.domain.errors import ClusterUnavailable
from brokers.domain.types import ClusterUpdate
from brokers.system.network import safe_http
from tests.unit.adapters.rabbitmq.api_responses import classic, node, queue, shop_cluster
from tests.unit.adapters.rabbitmq.stub_api import FakeManagementApi
from tests.unit.adapters.rabbitmq.test_clients import channel

PLACEHOLDERS: Final[tuple[object, ...]] = ("", "unknown", "undefined", "infinity", None, [], {})
ODD_VALUES: Final = (*PLACEHOLDERS, True, -1, 1.5, 2**70, [1], [[]], {"rate": "x"}, "\ud800")


def connect(**answers: object) -> RabbitMQCluster:
    api = shop_cluster()
    api.answers |= answers
    return RabbitMQCluster(RabbitSettings(("http://a:15672",), "guest", "guest", ()), api.management)


def poll(**answers: object) -> ClusterUpdate:
    return connect(**answers).snapshot()


def raw(body: bytes) -> safe_http.Response:
    return safe_http.Response(200, {}, body)


def mutate(row: dict[str, Any], *required: str) -> Iterator[dict[str, Any]]:
    """Yield copies of ``row`` in which one value, at any depth, is odd."""
    for name in row.keys() - set(required):
        yield from ({**row, name: value} for value in ODD_VALUES)
        if isinstance(row[name], dict):
            yield from ({**row, name: nested} for nested in mutate(row[name]))


@pytest.mark.parametrize("placeholder", PLACEHOLDERS)
def test_placeholder_in_place_of_a_number_is_unknown(placeholder: object) -> None:
    stats = {"get": placeholder, "ack": placeholder, "deliver": 1}
    odd = classic("odd", messages_ready=placeholder, consumer_utilisation=placeholder, message_stats=stats)
    update = poll(queues=[odd, queue("usual")], nodes=[node("rabbit@a", disk_free=placeholder)])
    first, second = update.queues
    assert first.messages == 9
    assert first.ready is None
    assert first.consumer_utilisation is None
    assert first.gets is None
    assert first.ack_rate is None
    assert second.ready == 7
    assert update.nodes[0].disk_free is None


def test_empty_list_is_an_empty_object() -> None:
    row = queue("q", arguments=[], effective_policy_definition=[], message_stats=[])
    decoded = FakeManagementApi({"queues/q": row}).management.get(responses.Queue, "queues", "q")
    assert decoded.arguments == {}
    assert decoded.policy_definition == {}, "None would mean that RabbitMQ has not reported it"
    assert decoded.message_stats == responses.NO_MESSAGE_STATS


def test_usual_placeholders_of_a_queue_need_no_repair() -> None:
    """RabbitMQ 4.2 reports these for every quorum queue without a policy, and repairing each is slow."""
    row = queue("q", exclusive=None, effective_policy_definition=[], head_message_timestamp=None)
    assert msgspec.json.decode(json.dumps(row), type=responses.Queue).policy_definition == {}


def test_no_optional_value_hides_a_list() -> None:
    arguments = {"x-queue-type": "quorum", "x-max-length": 1, "x-dead-letter-exchange": "dlx"}
    queues = mutate(queue("q", arguments=arguments, messages_details={"rate": 0.0}), "vhost", "name")
    rows = [{**row, "name": str(number)} for number, row in enumerate(queues)]
    nodes = [{**row, "name": str(number)} for number, row in enumerate(mutate(node(""), "name"))]
    update = poll(queues=rows, nodes=nodes)
    assert len(update.queues) == len(rows)
    assert len(update.nodes) == len(nodes)
    channels = list(mutate(channel(1, 1, idle_since="2020-01-01 00:00:00"), "number", "connection_details"))
    clients = connect(channels=channels, consumers=[], connections=[]).clients()
    assert clients.channels().total == len(channels)
    assert not clients.consumers().rows


@pytest.mark.parametrize("text", [b"\xff", rb"\ud800"])
def test_name_that_is_not_utf_8_is_listed_but_never_exported(text: bytes) -> None:
    listing = json.dumps([queue("a NAME"), queue("b")]).encode().replace(b"NAME", text)
    assert [row.name[0] for row in poll(queues=raw(listing)).queues] == ["a", "b"]
    cluster = connect(definitions=raw(b'{"queues": %s}' % listing), exchanges=[], **{"global-parameters": []})
    with pytest.raises(ClusterUnavailable):
        cluster.content().definitions()


def test_deeply_nested_argument_is_pruned() -> None:
    listing = json.dumps([queue("q", arguments={"deep": "NESTED"})])
    assert poll(queues=raw(listing.replace('"NESTED"', "[" * 20_000 + "]" * 20_000).encode())).queues


@pytest.mark.parametrize("row", [{"vhost": "/"}, {"vhost": "/", "name": ["s3cret"]}])
def test_queue_without_a_name_is_an_error_and_not_a_deleted_queue(row: dict[str, object]) -> None:
    with pytest.raises(ClusterUnavailable, match="/api/queues has no valid field 'name'"):
        poll(queues=[queue("q"), row])


def test_error_quotes_nothing_from_the_response() -> None:
    row = {"vhost": "/", "source": "e", "destination_type": "s3cret", "destination": "q", "routing_key": ""}
    with pytest.raises(ClusterUnavailable, match="'destination_type'") as raised:
        FakeManagementApi({"bindings": [row]}).management.get(list[responses.Binding], "bindings")
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize("body", [b"", b"<html>", b"{}", b"[1]", b'"s3cret"'])
def test_response_of_another_service_is_not_rabbitmq(body: bytes) -> None:
    with pytest.raises(ClusterUnavailable, match="not RabbitMQ's management API"):
        poll(queues=raw(body))


def test_columns_follow_from_the_declaration() -> None:
    assert select_columns(responses.Totals) == {"columns": "rabbitmq_version,object_totals.queues"}
    assert select_columns(list[responses.Resource]) == {"columns": "vhost,name"}
    assert select_columns(list[responses.Policy]) == {}
