"""Status labels and message formatting that both views and template tags use."""

from __future__ import annotations

from typing import Final, NamedTuple

from django.utils.functional import Promise
from django.utils.html import conditional_escape
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy as lazy


class StatusStyle(NamedTuple):
    tone: str
    symbol: str
    label: str | Promise


STATUS_STYLES: Final = {
    "running": StatusStyle("good", "●", lazy("running")),
    "done": StatusStyle("good", "●", lazy("done")),
    "died-again": StatusStyle("warn", "▲", lazy("done, but dead-lettered again")),
    "partial": StatusStyle("warn", "▲", lazy("partial")),
    "leader": StatusStyle("good", "★", lazy("leader")),
    "follower": StatusStyle("plain", "●", lazy("follower")),
    "learner": StatusStyle("warn", "◐", lazy("catching up")),
    "starting": StatusStyle("warn", "◐", lazy("starting")),
    "draining": StatusStyle("warn", "◐", lazy("draining")),
    "drained": StatusStyle("warn", "○", lazy("drained")),
    "stopping": StatusStyle("warn", "◐", lazy("shutting down")),
    "stopped": StatusStyle("warn", "■", lazy("shut down")),
    "flow": StatusStyle("warn", "◐", lazy("flow control")),
    "blocked": StatusStyle("bad", "■", lazy("blocked")),
    "terminated": StatusStyle("bad", "■", lazy("terminated")),
    "not-running": StatusStyle("bad", "■", lazy("not running")),
    "error": StatusStyle("bad", "■", lazy("error")),
    "shutdown": StatusStyle("bad", "■", lazy("shut down")),
    "unknown": StatusStyle("plain", "○", lazy("unknown")),
    "protected": StatusStyle("good", "●", lazy("protected")),
    "needs-attention": StatusStyle("warn", "▲", lazy("needs attention")),
    "at-risk": StatusStyle("bad", "■", lazy("at risk")),
    "leader-waiting": StatusStyle("warn", "◐", lazy("waiting")),
    "electing": StatusStyle("warn", "◐", lazy("electing")),
    "paused": StatusStyle("warn", "◐", lazy("paused")),
    "breaker-open": StatusStyle("bad", "■", lazy("breaker open")),
    "rate-limited": StatusStyle("plain", "◐", lazy("rate limited")),
    "planned": StatusStyle("plain", "○", lazy("planned")),
    "confirmed": StatusStyle("plain", "○", lazy("confirmed")),
    "cancelled": StatusStyle("plain", "○", lazy("canceled")),
    "no-quorum": StatusStyle("bad", "▲", lazy("no quorum")),
    "fenced": StatusStyle("bad", "■", lazy("fenced")),
    "down": StatusStyle("bad", "■", lazy("down")),
    "failed": StatusStyle("bad", "■", lazy("failed")),
    "firing": StatusStyle("bad", "■", lazy("firing")),
    "pending": StatusStyle("warn", "◐", lazy("pending")),
    "acknowledged": StatusStyle("plain", "◐", lazy("acknowledged")),
    "recovering": StatusStyle("good", "◐", lazy("recovering")),
    "silenced": StatusStyle("plain", "○", lazy("silenced")),
    "degraded": StatusStyle("warn", "▲", lazy("degraded")),
    "resolved": StatusStyle("good", "●", lazy("resolved")),
    "delivered": StatusStyle("good", "●", lazy("delivered")),
    "waiting": StatusStyle("plain", "○", lazy("waiting")),
    "not-prepared": StatusStyle("plain", "○", lazy("not prepared")),
    "prepared": StatusStyle("plain", "●", lazy("prepared")),
    "migrating": StatusStyle("warn", "◐", lazy("migrating")),
    "migrated": StatusStyle("good", "●", lazy("migrated")),
    "rolling-back": StatusStyle("warn", "◐", lazy("rolling back")),
    "rolled-back": StatusStyle("plain", "●", lazy("rolled back")),
    "incomplete": StatusStyle("bad", "▲", lazy("incomplete")),
    "debug": StatusStyle("plain", "○", lazy("debug")),
    "info": StatusStyle("plain", "●", lazy("info")),
    "warning": StatusStyle("warn", "▲", lazy("warning")),
    "critical": StatusStyle("bad", "■", lazy("critical")),
}
SITE_ROLE_STYLES: Final = {
    "primary": StatusStyle("good", "★", lazy("primary")),
    "standby": StatusStyle("plain", "●", lazy("standby")),
    **dict.fromkeys(("draining", "demoted"), StatusStyle("warn", "◐", lazy("switching over"))),
    "promoting": StatusStyle("warn", "◐", lazy("promoting")),
    "fenced": STATUS_STYLES["fenced"],
}
CONSUMER_STATUSES: Final = {
    "idle": ("plain", "○", lazy("idle")),
    "working": ("good", "●", lazy("active")),
    "slow": ("warn", "▲", lazy("slow")),
    "stuck": ("bad", "■", lazy("stuck")),
    "waiting": ("plain", "◐", lazy("waiting")),
    "unknown": ("plain", "○", lazy("unknown")),
}


def status_labels(*states: str) -> dict[str, str | Promise]:
    return {state: STATUS_STYLES[state].label for state in states}


def as_sentence(text: str) -> SafeString:
    """Translate and escape an adapter message, capitalize it, and end it with a period."""
    escaped = conditional_escape(text)
    if not escaped:
        return escaped
    end = "" if escaped.endswith((".", "。")) else _(".")
    return SafeString(f"{escaped[:1].upper()}{escaped[1:]}{end}")
