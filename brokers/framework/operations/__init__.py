"""The operation framework. Each feature package defines its operation types in its ``operations`` module.

- Operation: an audited action on a cluster, such as a purge or a restore. An ``OperationType`` implements it, and
  an ``Operation`` database row records one use of it.
- Plan: the dry run that the user reviews and confirms. A plan with a ``refusal`` (the reason why the operation is
  not possible) cannot be confirmed.
- Run: the execution of a confirmed plan. Afterward, ``verify_result`` reads the outcome back from the cluster.
- Step and cursor: a background operation runs in a Celery worker and yields steps (checkpoints). The cursor of a
  step is the state from which another worker can resume.
- Effect: one action of a plan on messages or objects. ``guard`` derives the required authority from the effects.
- Risk: a side effect that could lose, reorder, alter or duplicate messages. The user must accept it.

By convention, ``cluster`` is the adapter that talks to the broker, and ``row`` is the cluster's database row.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from importlib import import_module
from pathlib import Path
from typing import Final

from django.db.models import Q, QuerySet
from pydantic import ValidationError

from brokers.adapters.interfaces.messages import Message
from brokers.domain.types import QueueKey
from brokers.framework.operations.base import BackgroundOperation, OperationType
from brokers.framework.operations.bulk import BackgroundBulkOperation, BulkOperation
from brokers.framework.operations.selection import MessageOperation
from brokers.framework.operations.stored_plan import StoredPlan
from brokers.framework.permissions.authorization import (
    CLUSTER,
    SELECTED_QUEUES,
    VIEW_OPERATIONS,
    Access,
    Requirement,
    Resource,
    covers,
)
from brokers.models import Cluster, Operation
from brokers.text.operation_labels import register_operation_types

OPERATION_TYPES: dict[str, OperationType] = {}
"""Operation types by name (the value of ``Operation.kind``). Filled by ``discover_operations``."""


def _discover_types(kind: type[OperationType] = OperationType) -> Iterator[OperationType]:
    if "name" in vars(kind):
        yield (instance := kind())
        if isinstance(instance, BulkOperation):
            yield BackgroundBulkOperation(instance)
        if isinstance(instance, MessageOperation):
            yield from map(instance.variant, Operation.VARIANT_SUFFIXES)
    for subclass in kind.__subclasses__():
        yield from _discover_types(subclass)


MAX_SCANNED_OPERATIONS: Final = 2000
"""Number of most recent operations that are scanned for a user whose role is limited to some queues."""


def visible_operations(cluster: Cluster, *conditions: Q) -> QuerySet[Operation]:
    """Return the operations that the user may see, newest first.

    All their queues must be in the scope of both the page's permission and the permission to view operations.
    """
    operations = cluster.operations.filter(*conditions)
    scopes = {cluster.scope, cluster.record_scopes[VIEW_OPERATIONS]}
    if all(scope.is_whole_cluster for scope in scopes):
        return operations
    if not all(scope.patterns for scope in scopes):
        return operations.none()
    on_queues = [name for name, kind in OPERATION_TYPES.items() if SELECTED_QUEUES in kind.access.writes]
    newest = operations.filter(kind__in=on_queues).only("cluster", "kind", "params")[:MAX_SCANNED_OPERATIONS]
    visible = [
        operation.pk
        for operation in newest
        if all(
            covers(scope, resource)
            for _permission, resource in requirements_of(operation)
            for scope in scopes
        )
    ]
    return operations.filter(pk__in=visible)


def requirements_of(operation: Operation) -> list[Requirement]:
    """Return what a user needs in order to control a stored operation or to receive its output."""
    try:
        kind = OPERATION_TYPES[operation.kind]
        return kind.requirements(operation.cluster, kind.load(operation.params))
    except KeyError, ValidationError:
        # Another release stored this type or these parameters, so the resources are unknown.
        return list(Access(reads=(CLUSTER,), writes=(CLUSTER,)))


def background_type_names() -> list[str]:
    return [name for name, kind in OPERATION_TYPES.items() if isinstance(kind, BackgroundOperation)]


def is_controllable(operation: Operation) -> bool:
    """Return whether ``operation`` can be paused, resumed, canceled and rate limited."""
    is_background = isinstance(OPERATION_TYPES.get(operation.kind), BackgroundOperation)
    return is_background and operation.state in Operation.OPEN_STATES


def quoted_queue(cluster: Cluster, operation: Operation) -> QueueKey | None:
    """Return the queue whose messages ``operation`` quotes, if the principal of ``cluster`` may read it.

    Message content is in ``result["originals"]`` (the original of an edited message) and in the plan's filters.
    """
    filters = StoredPlan.load(operation.plan).filters
    if not (operation.params.get("edit") or any(item.content for item in filters)):
        return None
    queue = (operation.params["vhost"], operation.params["name"])
    return queue if cluster.allows(Access(reads=(Resource(queue),))) else None


def original_messages(cluster: Cluster, operation: Operation) -> Sequence[Message]:
    """Return the originals of the messages that ``operation`` edited, masked for the principal of ``cluster``."""
    queue = operation.params.get("vhost") or "", operation.params.get("name") or ""
    return cluster.masking.masker.mask_messages(queue, operation.result.get("originals", ()))


def discover_operations() -> None:
    """Import the ``operations`` module or subpackage of every feature package, and register its operation types.

    Called once, when the app is loaded.
    """
    root = Path(__file__).parents[2] / "features"
    for path in sorted([*root.glob("*/operations.py"), *root.glob("*/operations/[!_]*.py")]):
        import_module(".".join(path.relative_to(root.parents[1]).with_suffix("").parts))
    OPERATION_TYPES.update(sorted({kind.name: kind for kind in _discover_types()}.items()))
    register_operation_types(OPERATION_TYPES)
