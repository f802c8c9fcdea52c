"""Celery tasks, the error headers of frameworks, and trace links."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import Any

import pytest
from celery import Celery

from brokers.embedded.engine.control.celery_tasks import parse_task
from brokers.embedded.engine.control.dead_letter_causes import (
    Cause,
    LastDeath,
    cause_from_headers,
    last_death,
)
from brokers.framework.ui.trace_links import trace_link
from tests.celery_client import TRACE_ID, TRACEPARENT

ETA = datetime(2031, 5, 6, 7, 8, tzinfo=UTC)


def celery_message(protocol: int, *args: object, **options: Any) -> tuple[dict[str, object], str]:
    amqp: Any = Celery(set_as_current=False).amqp
    message = amqp.task_protocols[protocol]("id-1", "shop.v2.charge", args, {"to": "Zoë"}, **options)
    return message.headers, json.dumps(message.body)


@pytest.mark.parametrize(("protocol", "arguments"), [(1, '[7] {"to": "Zoë"}'), (2, "(7,) {'to': 'Zoë'}")])
def test_both_protocols_are_parsed(protocol: int, arguments: str) -> None:
    task = parse_task(*celery_message(protocol, 7, eta=ETA, retries=3))
    assert task is not None
    assert task.protocol == protocol
    assert task.name == "shop.v2.charge"
    assert task.id == "id-1"
    assert task.arguments == arguments
    assert task.eta == ETA
    assert task.retries == 3


def test_arguments_that_the_publisher_hides_are_not_taken_from_the_body() -> None:
    task = parse_task(*celery_message(2, "4111-1111", argsrepr="(<card>,)"))
    assert task is not None
    assert task.args == "(<card>,)"


def test_arguments_come_from_the_body_without_their_headers() -> None:
    task = parse_task({"task": "t", "id": "1"}, '[[1], {"a": 2}, {}]')
    assert task is not None
    assert task.arguments == '[1] {"a": 2}'


@pytest.mark.parametrize("protocol", [1, 2])
def test_large_tasks_are_grouped_by_their_exact_name(protocol: int) -> None:
    headers, body = celery_message(protocol, "x" * 100_000)
    cause = cause_from_headers(headers, "celery", body.encode())
    assert cause.shape == "Celery task"
    assert cause.task == "shop.v2.charge"
    assert cause.identity != cause._replace(task="shop.v3.charge").identity


def test_the_id_of_a_cause_without_a_task_is_stable() -> None:
    assert Cause("rejected", "orders", "k", "", "text").identity == "321df6265c85c531"


@pytest.mark.parametrize(
    "body", ['{"task": "wash", "id": "1"}', '{"task": 1, "id": "1", "args": []}', "[" * 99_999]
)
def test_other_messages_are_not_tasks(body: str) -> None:
    assert parse_task({"task": "wash"}, body) is None


@pytest.mark.parametrize(
    "value", [None, True, -1, [], {"a": 1}, b"\xff", "\udcff\n" * 9000, "0001-01-01T00:00+14:00"]
)
def test_malformed_task_headers_are_ignored(value: object) -> None:
    headers = dict.fromkeys(("eta", "expires", "retries", "argsrepr", "origin"), value)
    task = parse_task({**headers, "task": "a\u202e\udcff" * 999, "id": "1"}, "")
    assert task is not None
    assert task.eta is None
    assert task.expires is None
    assert task.retries is None
    assert len(task.name) == 200
    assert (task.name + task.arguments + task.origin).isprintable()


MASSTRANSIT = {
    "MT-Fault-ExceptionType": "System.TimeoutException",
    "MT-Fault-Message": "order 17\ntimed out",
    "MT-Fault-InputAddress": "rabbitmq://host/shop/submit-order?bind=true",
}
NSERVICEBUS = {
    "NServiceBus.ExceptionInfo.ExceptionType": "System.Exception",
    "NServiceBus.ExceptionInfo.Message": "boom",
    "NServiceBus.FailedQ": "Sales",
}
SPRING = {
    "x-exception-message": "boom",
    "x-exception-stacktrace": "org.springframework.ListenerExecutionFailedException: Listener threw\n\tat a.B\n"
    "Caused by: java.lang.IllegalStateException: boom\n\tat c.D",
    "x-original-exchange": "shop",
    "x-original-routingKey": "order.new",
}


@pytest.mark.parametrize(
    ("headers", "queue", "key", "exception"),
    [
        (MASSTRANSIT, "submit-order", "submit-order", "System.TimeoutException: order #"),
        (NSERVICEBUS, "Sales", "Sales", "System.Exception: boom"),
        (SPRING, "", "order.new", "java.lang.IllegalStateException: boom"),
        (
            SPRING | {"x-original-exchange": ""},
            "order.new",
            "order.new",
            "java.lang.IllegalStateException: boom",
        ),
        (NSERVICEBUS | {"NServiceBus.FailedQ": "é" * 200}, "", "", "System.Exception: boom"),
    ],
)
def test_error_headers_are_the_cause(headers: dict[str, str], queue: str, key: str, exception: str) -> None:
    assert cause_from_headers(headers, "error", b"") == Cause("failed", queue, key, exception, "empty")


def test_the_death_that_the_broker_recorded_takes_precedence() -> None:
    headers = {**NSERVICEBUS, "x-death": [{"queue": "q", "reason": "expired"}]}
    assert last_death(headers) == LastDeath("expired", "q", "", "")


@pytest.mark.parametrize("value", [None, 7, [], b"x", " ", "\udcff"])
def test_malformed_error_headers_do_not_break_grouping(value: object) -> None:
    for headers in (MASSTRANSIT, NSERVICEBUS, SPRING):
        for name in headers:
            json.dumps(cause_from_headers({**headers, name: value}, "", b""), ensure_ascii=False).encode()


def test_a_valid_traceparent_is_linked() -> None:
    link = trace_link({"traceparent": TRACEPARENT}, 'https://t/?q={"id":"{trace_id}"}#{span_id}')
    assert link == (TRACE_ID, f'https://t/?q={{"id":"{TRACE_ID}"}}#00f067aa0ba902b7')


@pytest.mark.parametrize(
    "value",
    [
        7,
        TRACEPARENT + "\n",
        TRACEPARENT + "-more",
        TRACEPARENT.upper(),
        "ff" + TRACEPARENT[2:],
        TRACEPARENT.replace(TRACE_ID, "0" * 32),
        TRACEPARENT.replace(TRACE_ID, "../" * 10 + "ab"),
    ],
)
def test_an_invalid_traceparent_is_not_linked(value: object) -> None:
    assert trace_link({"traceparent": value}, "https://t/{trace_id}") is None
