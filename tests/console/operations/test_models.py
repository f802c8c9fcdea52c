"""Every operation declares its result and its cursor, and their stored form stays compatible."""

from __future__ import annotations

from typing import Any

import pytest
from django.test import Client
from django.urls import reverse

from brokers.framework.operations import OPERATION_TYPES, background_type_names
from brokers.framework.operations.base import BackgroundOperation, OperationType
from brokers.framework.operations.results import Cursor, Result
from brokers.models import Cluster
from tests.schema import operations as snapshot


@pytest.mark.parametrize("name", OPERATION_TYPES)
def test_every_operation_has_a_result_model(name: str) -> None:
    kind = OPERATION_TYPES[name]
    assert issubclass(kind.result_model, Result)
    if type(kind).summary is OperationType.summary:
        assert kind.success_message % dict.fromkeys(kind.result_model.model_fields, 0)


@pytest.mark.parametrize("name", background_type_names())
def test_every_background_operation_can_start_and_end_without_a_step(name: str) -> None:
    kind = OPERATION_TYPES[name]
    assert isinstance(kind, BackgroundOperation)
    cursor = kind.load_cursor({})
    assert isinstance(cursor, Cursor)
    assert kind.load_cursor(cursor.as_json()).as_json() == cursor.as_json()
    assert "problems" not in kind.partial_result(cursor).as_json()


@pytest.mark.parametrize("name", OPERATION_TYPES)
def test_no_operation_replaces_the_authorized_plan(name: str) -> None:
    assert type(OPERATION_TYPES[name]).plan is OperationType.plan


@pytest.mark.slow
def test_operation_with_an_unreadable_result_and_cursor_is_displayed(row: Cluster, operator: Client) -> None:
    for name in OPERATION_TYPES:
        operation = row.operations.create(
            kind=name, state="done", step="Its summary.", result={"unknown": 1}, cursor={"unknown": 1}
        )
        response = operator.get(reverse("operation", args=(row.slug, operation.pk)))
        assert "Its summary." in response.content.decode(), name


def test_stored_fields_match_the_snapshot() -> None:
    assert snapshot.check() == []


@pytest.mark.parametrize(
    ("current", "problem"),
    [
        ({}, "a.result.n was removed"),
        ({"a.result.n": "str"}, "a.result.n changed from `int` to `str`"),
        ({"a.result.n": "int", "a.result.m": "int"}, "a.result.m is new, and needs a default"),
        (
            {"a.result.n": "int", "a.result.m": "int, optional", "b.result": "object", "b.result.n": "int"},
            None,
        ),
    ],
)
def test_snapshot_notices_incompatible_changes(current: dict[str, Any], problem: str | None) -> None:
    committed = {"a.result": "object", "a.result.n": "int"}
    problems = snapshot.find_incompatible_changes(committed, {"a.result": "object", **current})
    assert list(problems) == ([problem] if problem else [])
