"""Deletes any number of rows without blocking the database's other writers."""

from __future__ import annotations

from typing import Any, Final

from django.db.models import QuerySet

from brokers.system import clock

DELETE_BATCH_SIZE: Final = 500
BATCH_PAUSE_S: Final = 0.05
"""The pause between transactions. SQLite has no queue of writers, so the others would otherwise starve."""


def delete_in_batches(queryset: QuerySet[Any]) -> int:
    """Delete the rows of ``queryset`` and their dependents. Return the number of rows, without the dependents.

    Each batch commits, so a task that reaches its time limit still makes progress. Call it outside a transaction.
    """
    count = 0
    while pks := list(queryset.order_by().values_list("pk", flat=True)[:DELETE_BATCH_SIZE]):
        # The conditions are checked again, because a row may have been renewed in the meantime.
        count += queryset.filter(pk__in=pks).delete()[1].get(queryset.model._meta.label, 0)
        if len(pks) < DELETE_BATCH_SIZE:
            break
        clock.sleep(BATCH_PAUSE_S)
    return count
