"""The cursors and results that release 1.0.0 stores for backups, messages, dead letters and tasks.

Each one must load, and be stored again without a change, because 1.0.0 reads it during a rolling upgrade.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from django.test import Client

from brokers.framework.operations import OPERATION_TYPES
from brokers.framework.operations.base import BackgroundOperation
from brokers.framework.operations.results import StoredModel
from brokers.models import Cluster, Operation

ROWS_PATH = Path(__file__).parents[2] / "data" / "message-operations-1.0.0.jsonl"
ROWS = [json.loads(line) for line in ROWS_PATH.read_text().splitlines()]


def stored_form(model: StoredModel) -> object:
    return json.loads(json.dumps(model.as_json()))


@pytest.mark.parametrize("stored", [row for row in ROWS if "cursor" in row], ids=lambda row: row["kind"])
def test_a_cursor_is_stored_unchanged(stored: dict[str, Any]) -> None:
    kind = OPERATION_TYPES[stored["kind"]]
    assert isinstance(kind, BackgroundOperation)
    cursor = kind.load_cursor(stored["cursor"])
    assert stored_form(cursor) == stored["cursor"]
    assert isinstance(kind.partial_result(cursor), StoredModel)


@pytest.mark.parametrize("stored", [row for row in ROWS if "result" in row], ids=lambda row: row["kind"])
def test_a_result_is_stored_unchanged_and_displayed(
    stored: dict[str, Any], row: Cluster, operator: Client
) -> None:
    kind = OPERATION_TYPES[stored["kind"]]
    operation = Operation.objects.create(cluster=row, state=Operation.State.DONE, **stored)
    result = kind.result_of(operation)
    assert result is not None
    assert stored_form(result) == stored["result"]
    assert kind.summary(result)
    assert operator.get(f"/clusters/local/operations/{operation.pk}/").status_code == 200
