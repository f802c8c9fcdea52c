"""Labels and formatting for message traces: a message's outcome and the events that led to it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from django.utils.functional import Promise
from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, pgettext_lazy

from brokers.adapters.interfaces.retained import (
    OUTCOMES,
    UNREPORTED_OUTCOME,
    UNSETTLED_STATES,
    Message,
    Receiver,
    name_consumer,
)

Label = str | Promise


class TraceStyle(NamedTuple):
    """The display style of a message outcome or trace event: a CSS color class (``tone``), a symbol and a label."""

    tone: str
    symbol: str
    label: Label
    label_with_consumer: Label = ""
    """The label to use if the consumer is known. ``{consumer}`` is its name."""

    def text(self, consumer: Mapping[str, str] | None) -> str:
        """Return the label as HTML."""
        if consumer is None:
            return format_html("{}", self.label)
        name = format_html("<b>{}</b>", consumer["name"])
        if self.label_with_consumer:
            return format_html(str(self.label_with_consumer), consumer=name)
        return format_html("{} {}", self.label, name)


OUTCOME_STYLES: Final[Mapping[str, TraceStyle]] = {
    "ready": TraceStyle("plain", "○", pgettext_lazy("message", "ready")),
    "unacked": TraceStyle("warn", "◐", pgettext_lazy("message", "unacknowledged")),
    "dying": TraceStyle("warn", "◐", pgettext_lazy("message", "being dead-lettered")),
    "acked": TraceStyle("good", "●", pgettext_lazy("message", "acknowledged")),
    "rejected": TraceStyle("bad", "■", pgettext_lazy("message", "rejected")),
    "expired": TraceStyle("warn", "▲", pgettext_lazy("message", "expired")),
    "dropped": TraceStyle("warn", "▲", pgettext_lazy("message", "dropped, max length exceeded")),
    "purged": TraceStyle("plain", "○", pgettext_lazy("message", "purged")),
    "delivery_limit": TraceStyle("bad", "■", pgettext_lazy("message", "delivery limit exceeded")),
    "dead_lettered": TraceStyle("bad", "■", pgettext_lazy("message", "dead-lettered")),
    "repeated": TraceStyle("plain", "○", pgettext_lazy("message", "dropped as a duplicate")),
    "redriven": TraceStyle("good", "●", pgettext_lazy("message", "redriven by an operator")),
    "discarded": TraceStyle("plain", "○", pgettext_lazy("message", "discarded by an operator")),
    "unknown": TraceStyle("plain", "○", pgettext_lazy("message", "settled, outcome not recorded")),
    UNREPORTED_OUTCOME: TraceStyle("plain", "○", pgettext_lazy("message", "not reported by RabbitMQ")),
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
        *("accent", "→", gettext_lazy("Unacked during a leader change")),
        gettext_lazy("Unacked by {consumer} during a leader change"),
    ),
    "acked": TraceStyle(
        "good", "●", gettext_lazy("Acknowledged"), gettext_lazy("Acknowledged by {consumer}")
    ),
    "rejected": TraceStyle("bad", "■", gettext_lazy("Rejected"), gettext_lazy("Rejected by {consumer}")),
    "returned": TraceStyle("warn", "←", gettext_lazy("Requeued"), gettext_lazy("Requeued by {consumer}")),
    "abandoned": TraceStyle(
        *("warn", "←", gettext_lazy("Requeued: the consumer disconnected")),
        gettext_lazy("Requeued: {consumer} disconnected"),
    ),
    "postponed": TraceStyle("plain", "◷", gettext_lazy("Delayed for retry")),
    "expired": TraceStyle("warn", "▲", gettext_lazy("Expired")),
    "dropped": TraceStyle("warn", "▲", gettext_lazy("Dropped: max length exceeded")),
    "purged": TraceStyle("plain", "○", gettext_lazy("Purged")),
    "delivery_limit": TraceStyle("bad", "■", gettext_lazy("Delivery limit exceeded")),
    "dead_lettered": TraceStyle("bad", "■", gettext_lazy("Dead-lettered and removed from the queue")),
    "repeated": TraceStyle("plain", "○", gettext_lazy("Dropped: duplicate deduplication key")),
    "redriven": TraceStyle("good", "●", gettext_lazy("Redriven by an operator")),
    "discarded": TraceStyle("plain", "○", gettext_lazy("Discarded by an operator")),
}

CURRENT_STATE_STYLES: Final[Mapping[str, TraceStyle]] = {
    "ready": TraceStyle("plain", "○", gettext_lazy("Waiting for a consumer")),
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


def outcome_choices(is_history: bool) -> list[tuple[str, Label]]:
    """Return the (value, label) choices for filtering by state and, in a history, by outcome."""
    return [
        (outcome, OUTCOME_STYLES[outcome].label) for outcome in (OUTCOMES if is_history else UNSETTLED_STATES)
    ]


def describe_consumer(receiver: Receiver | None) -> dict[str, str] | None:
    """Return a consumer's most descriptive ``name``, and its other details as ``details``."""
    if receiver is None:
        return None
    if not any(receiver.get(part) for part in ("tag", "connection", "peer")):
        return {"name": _("a client of %(node)s") % {"node": receiver["node"]}, "details": ""}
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
    return {"name": name, "details": " · ".join(part for part in details if part)}


def outcome_summary(row: Message) -> dict[str, Any]:
    """Return the template context for a message's outcome: its style, reason, consumer and delivery count."""
    outcome = row.get("outcome") or row.get("state", "ready")
    reason, steps = row.get("reason"), row.get("steps", ())
    receivers = [step["by"] for step in steps if step["by"] is not None]
    return {
        "style": OUTCOME_STYLES.get(outcome, OUTCOME_STYLES["unknown"]),
        "reason": OUTCOME_STYLES[reason].label if reason and reason in OUTCOME_STYLES else "",
        "by": describe_consumer(
            row.get("held_by") or row.get("settled_by") or (receivers[-1] if receivers else None)
        ),
        "delivery_count": sum(1 for step in steps if step["event"] in ("delivered", "redelivered")),
    }


def trace_lines(row: Message) -> list[dict[str, Any]]:
    """Return a message's trace, from its publication to its outcome or its current state."""
    if row.get("outcome", UNREPORTED_OUTCOME) == UNREPORTED_OUTCOME:
        return []
    published_at = row["at"]
    lines = [_line(EVENT_STYLES["published"], None, published_at)]
    for step in row["steps"]:
        line = _line(
            EVENT_STYLES.get(step["event"], TraceStyle("plain", "○", step["event"])), step["by"], step["at"]
        )
        elapsed_ms = None if published_at is None else max(0.0, step["at"] - published_at) * 1000
        lines.append({**line, "elapsed_ms": elapsed_ms, "before": step["before"]})
    current_state = row["state"] if row["state"] != "settled" else row["outcome"]
    if current_state in CURRENT_STATE_STYLES:
        lines.append(_line(CURRENT_STATE_STYLES[current_state], row["held_by"], None))
    return lines


def _line(style: TraceStyle, by: Receiver | None, at: float | None) -> dict[str, Any]:
    receiver = describe_consumer(by)
    return {
        "style": style,
        "text": style.text(receiver),
        "details": receiver and receiver["details"],
        "at": at,
        "elapsed_ms": None,
    }
