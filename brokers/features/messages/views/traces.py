"""Labels and formatting for message traces: a message's outcome and the events that led to it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from django.utils.functional import Promise
from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, pgettext_lazy

from brokers.adapters.interfaces.retained import (
    FORMER_OUTCOMES,
    OUTCOMES,
    UNREPORTED_OUTCOME,
    UNSETTLED_STATES,
    Disposition,
    Message,
    Receiver,
    current_name,
    name_consumer,
    outcome_of,
)

Label = str | Promise


@dataclass(frozen=True, slots=True)
class ConsumerLabel:
    """A consumer's most descriptive name, and its other details."""

    name: str
    details: str = ""


class TraceStyle(NamedTuple):
    """The display style of a message outcome or trace event: a CSS color class (``tone``), a symbol and a label."""

    tone: str
    symbol: str
    label: Label
    label_with_consumer: Label = ""
    """The label to use if the consumer is known. ``{consumer}`` is its name."""

    def text(self, consumer: ConsumerLabel | None) -> str:
        """Return the label as HTML."""
        if consumer is None:
            return format_html("{}", self.label)
        name = format_html("<b>{}</b>", consumer.name)
        if self.label_with_consumer:
            return format_html(str(self.label_with_consumer), consumer=name)
        return format_html("{} {}", self.label, name)


@dataclass(frozen=True, slots=True)
class OutcomeSummary:
    """The outcome of a message, as a list shows it."""

    style: TraceStyle
    disposition: Label = ""
    by: ConsumerLabel | None = None
    delivery_count: int = 0


@dataclass(frozen=True, slots=True)
class TraceLine:
    style: TraceStyle
    consumer: ConsumerLabel | None = None
    at: float | None = None
    elapsed_ms: float | None = None
    """The time since the message was published."""
    before: bool = False
    """True if the event happened at an unknown time before ``at``."""

    @property
    def text(self) -> str:
        return self.style.text(self.consumer)


OUTCOME_STYLES: Final[Mapping[str, TraceStyle]] = {
    "ready": TraceStyle("plain", "○", pgettext_lazy("message", "ready")),
    "scheduled": TraceStyle("plain", "◷", pgettext_lazy("message", "scheduled")),
    "unacked": TraceStyle("warn", "◐", pgettext_lazy("message", "unacknowledged")),
    "dying": TraceStyle("warn", "◐", pgettext_lazy("message", "being dead-lettered")),
    "acked": TraceStyle("good", "●", pgettext_lazy("message", "acknowledged")),
    "rejected": TraceStyle("bad", "■", pgettext_lazy("message", "rejected")),
    "expired": TraceStyle("warn", "▲", pgettext_lazy("message", "expired")),
    "maxlen": TraceStyle("warn", "▲", pgettext_lazy("message", "max length exceeded")),
    "purged": TraceStyle("plain", "○", pgettext_lazy("message", "purged")),
    "delivery_limit": TraceStyle("bad", "■", pgettext_lazy("message", "delivery limit exceeded")),
    "repeated": TraceStyle("plain", "○", pgettext_lazy("message", "dropped as a duplicate")),
    "redriven": TraceStyle("good", "●", pgettext_lazy("message", "redriven by an operator")),
    "discarded": TraceStyle("plain", "○", pgettext_lazy("message", "discarded by an operator")),
    "unknown": TraceStyle("plain", "○", pgettext_lazy("message", "settled, outcome not recorded")),
    UNREPORTED_OUTCOME: TraceStyle("plain", "○", pgettext_lazy("message", "not reported by RabbitMQ")),
}

DISPOSITION_LABELS: Final[Mapping[Disposition, Label]] = {
    "dead_lettered": pgettext_lazy("message", "dead-lettered"),
    "dropped": pgettext_lazy("message", "dropped"),
}

EVENT_STYLES: Final[Mapping[str, TraceStyle]] = {
    "published": TraceStyle("plain", "○", gettext_lazy("Published")),
    "delivered": TraceStyle(
        "accent", "→", gettext_lazy("Delivered"), gettext_lazy("Delivered to {consumer}")
    ),
    "redelivered": TraceStyle(
        "accent", "→", gettext_lazy("Redelivered"), gettext_lazy("Redelivered to {consumer}")
    ),
    "held": TraceStyle(
        tone="accent",
        symbol="→",
        label=gettext_lazy("Unacked during a leader change"),
        label_with_consumer=gettext_lazy("Unacked by {consumer} during a leader change"),
    ),
    "acked": TraceStyle(
        "good", "●", gettext_lazy("Acknowledged"), gettext_lazy("Acknowledged by {consumer}")
    ),
    "rejected": TraceStyle("bad", "■", gettext_lazy("Rejected"), gettext_lazy("Rejected by {consumer}")),
    "returned": TraceStyle("warn", "←", gettext_lazy("Requeued"), gettext_lazy("Requeued by {consumer}")),
    "abandoned": TraceStyle(
        tone="warn",
        symbol="←",
        label=gettext_lazy("Requeued: the consumer disconnected"),
        label_with_consumer=gettext_lazy("Requeued: {consumer} disconnected"),
    ),
    "postponed": TraceStyle("plain", "◷", gettext_lazy("Delayed for retry")),
    "expired": TraceStyle("warn", "▲", gettext_lazy("Expired")),
    "dropped": TraceStyle("warn", "▲", gettext_lazy("Max length exceeded")),
    "purged": TraceStyle("plain", "○", gettext_lazy("Purged")),
    "delivery_limit": TraceStyle("bad", "■", gettext_lazy("Delivery limit exceeded")),
    "dead_lettered": TraceStyle("bad", "■", gettext_lazy("Dead-lettered and removed from the queue")),
    "dead_letter_dropped": TraceStyle("bad", "■", gettext_lazy("Dropped: no queue accepted the dead letter")),
    "repeated": TraceStyle("plain", "○", gettext_lazy("Dropped: duplicate deduplication key")),
    "redriven": TraceStyle("good", "●", gettext_lazy("Redriven by an operator")),
    "discarded": TraceStyle("plain", "○", gettext_lazy("Discarded by an operator")),
}

CURRENT_STATE_STYLES: Final[Mapping[str, TraceStyle]] = {
    "ready": TraceStyle("plain", "○", gettext_lazy("Waiting for a consumer")),
    "scheduled": TraceStyle("plain", "◷", gettext_lazy("Waiting for its due time")),
    "unacked": TraceStyle(
        "warn",
        "◐",
        gettext_lazy("Not acknowledged"),
        gettext_lazy("Delivered to {consumer}, not acknowledged"),
    ),
    "dying": TraceStyle("warn", "◐", gettext_lazy("Being dead-lettered")),
    "unknown": TraceStyle("plain", "○", gettext_lazy("Settled, outcome not recorded")),
}
"""The style of the last line in a message's trace, by state, if no final event such as an ack was recorded."""
CANCELED_STYLE: Final = TraceStyle("warn", "▲", pgettext_lazy("message", "canceled"))
"""Replaces the state of a canceled Celery task until a worker has discarded it."""
CANCELED_TRACE_STYLE: Final = TraceStyle(
    "warn", "▲", gettext_lazy("Canceled: a worker will discard the task")
)
DROPPED_STYLE: Final = TraceStyle("bad", "■", gettext_lazy("Dropped without being dead-lettered"))


def outcome_label(outcome: str) -> Label:
    """Return the label of an outcome, or of a reason in ``x-death``. A client can write any text there."""
    if outcome == "dead_lettered":
        return DISPOSITION_LABELS["dead_lettered"]
    style = OUTCOME_STYLES.get(current_name(outcome))
    return outcome if style is None else style.label


def outcome_choices(is_history: bool, selected: str) -> list[tuple[str, Label]]:
    """Return the (value, label) choices for filtering by state and, in a history, by outcome."""
    outcomes = list(OUTCOMES if is_history else UNSETTLED_STATES)
    if is_history and selected in FORMER_OUTCOMES:  # The form of a stored URL must keep its filter.
        outcomes = [outcome for outcome in outcomes if outcome != current_name(selected)] + [selected]
    return [(outcome, outcome_label(outcome)) for outcome in outcomes]


def describe_consumer(receiver: Receiver | None) -> ConsumerLabel | None:
    if receiver is None:
        return None
    if not any(receiver.get(part) for part in ("tag", "connection", "peer")):
        return ConsumerLabel(_("a client of %(node)s") % {"node": receiver["node"]})
    tag = _("basic.get") if receiver.get("get") else receiver["tag"]
    name = name_consumer(tag, receiver["connection"], receiver["user"], receiver["peer"])
    details = [
        receiver["user"],
        receiver["peer"].partition(" -> ")[0],
        receiver["node"],
        tag if tag != name else "",
    ]
    if receiver["auto_ack"]:
        details.append(_("auto-ack"))
    return ConsumerLabel(name, " · ".join(part for part in details if part))


def _is_canceled(row: Message) -> bool:
    return row.get("is_revoked", False) and row["state"] != "settled"


def outcome_summary(row: Message) -> OutcomeSummary:
    outcome, disposition = outcome_of(row)
    steps = row.get("steps", ())
    receivers = [step["by"] for step in steps if step["by"] is not None]
    style = OUTCOME_STYLES.get(outcome, OUTCOME_STYLES["unknown"])
    return OutcomeSummary(
        style=CANCELED_STYLE if _is_canceled(row) else style,
        disposition="" if disposition is None else DISPOSITION_LABELS[disposition],
        by=describe_consumer(
            row.get("held_by") or row.get("settled_by") or (receivers[-1] if receivers else None)
        ),
        delivery_count=sum(1 for step in steps if step["event"] in ("delivered", "redelivered")),
    )


def trace_lines(row: Message) -> list[TraceLine]:
    """Return a message's trace, from its publication to its outcome or its current state."""
    if row.get("outcome", UNREPORTED_OUTCOME) == UNREPORTED_OUTCOME:
        return []
    published_at = row["at"]
    lines = [TraceLine(EVENT_STYLES["published"], at=published_at)]
    _outcome, disposition = outcome_of(row)
    for step in row["steps"]:
        if step["event"] == "dead_lettered" and disposition == "dropped":
            continue
        style = EVENT_STYLES.get(step["event"], TraceStyle("plain", "○", step["event"]))
        elapsed_ms = None if published_at is None else max(0.0, step["at"] - published_at) * 1000
        lines.append(TraceLine(style, describe_consumer(step["by"]), step["at"], elapsed_ms, step["before"]))
    if disposition == "dropped" and row["outcome"] != "dead_lettered":
        lines.append(TraceLine(DROPPED_STYLE))
    if _is_canceled(row):
        lines.append(TraceLine(CANCELED_TRACE_STYLE))
    current_state = row["state"] if row["state"] != "settled" else row["outcome"]
    if current_state in CURRENT_STATE_STYLES:
        lines.append(TraceLine(CURRENT_STATE_STYLES[current_state], describe_consumer(row["held_by"])))
    return lines
