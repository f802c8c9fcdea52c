"""Bindings of a queue's history stream."""

from __future__ import annotations

import pytest

from brokers.adapters.rabbitmq.histories import HISTORY_STREAM_PREFIX, RabbitMQHistories
from brokers.domain.errors import RequestRejected
from brokers.system.network.safe_http import Response
from tests.unit.adapters.rabbitmq.stub_api import FakeManagementApi, binding, exchange, queue

BINDING_PATH = f"bindings/%2F/e/shop/q/{HISTORY_STREAM_PREFIX}orders"


def make_api(histories: list[str], sources: list[str]) -> FakeManagementApi:
    """Return a fake API with unbound history streams and exchanges bound to queue ``orders``."""
    return FakeManagementApi(
        {
            "queues": {
                "items": [queue(HISTORY_STREAM_PREFIX + name, "stream") for name in histories],
                "page_count": 1,
            },
            "exchanges/%2F": [exchange(name) for name in sources],
            "queues/%2F/orders/bindings": [binding(name, "orders") for name in sources],
            f"queues/%2F/{HISTORY_STREAM_PREFIX}orders/bindings": [],
            BINDING_PATH: {},
        }
    )


def test_move_exchange_is_not_bound_to_history() -> None:
    api = make_api(["orders"], ["mqconsole-move-1", "shop"])
    RabbitMQHistories(api.management).sync_bindings()
    assert [path for _method, path, _body in api.changes()] == [BINDING_PATH]


def test_error_on_one_history_does_not_block_others() -> None:
    api = make_api(["mail", "orders"], ["shop"])
    api.answers["queues/%2F/mail/bindings"] = Response(
        401, {}, b'{"error":"not_authorised","reason":"Access refused."}'
    )
    with pytest.raises(RequestRejected):
        RabbitMQHistories(api.management).sync_bindings()
    assert [path for _method, path, _body in api.changes()] == [BINDING_PATH]
