"""Signals for higher-level apps, which this app must not import."""

from django.dispatch import Signal

operation_state_changed = Signal()
"""Sent with ``pks`` when operations are created or change state, inside the same transaction."""

action_performed = Signal()
"""Sent for an audited action that is not an operation, such as an export, an invitation, or a change to alert
rules or notification channels.

It is sent inside the action's transaction with ``kind`` (for example "alerts.acknowledged"), ``subject``, and
optionally ``cluster`` (slug), ``operation`` (ID) and ``details``. ``user`` identifies the actor outside an
HTTP request.
"""

queue_conditions_requested = Signal()
"""Sent with a live ``page`` and its ``state``. A receiver returns a ``Condition`` for each queue with an alert."""

task_runs_counted = Signal()
"""Sent with a task ``subscription`` and its new ``counts``, inside the transaction that saves its progress."""
