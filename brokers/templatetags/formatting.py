"""Template filters for consistent formatting of numbers, times and states."""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, Final
from urllib.parse import urlencode

from django import template
from django.urls import reverse
from django.utils import timezone
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy as lazy

from brokers.domain.types import Queue
from brokers.features.messages.views.traces import outcome_label
from brokers.framework.live.owners import describe_owner, describe_restriction
from brokers.framework.live.state import Totals
from brokers.framework.ui.labels import SITE_ROLE_STYLES, STATUS_STYLES, StatusStyle
from brokers.framework.ui.message_display import decode_table_value, mark_matches
from brokers.templatetags.components import current_cluster
from brokers.text import naming, plurals
from brokers.text.formatting import (
    UNKNOWN,
    abbreviate,
    age,
    duration,
    latency,
    millis,
    number,
    percent,
    rate,
    rate_limit,
    size,
)

register = template.Library()
register.filter(describe_owner)
register.filter(describe_restriction)
register.filter(outcome_label)
register.filter(number)
register.filter(abbreviate)
register.filter(rate)
register.filter(rate_limit)
register.filter(size)
register.filter(percent)
register.filter(millis)
register.filter(age)
register.filter(duration)
register.filter(latency)
register.filter("message_count", plurals.messages)
register.filter("queue_count", plurals.queues)


@register.filter
def at_least(totals: Totals, name: str) -> str:
    """Return a "≥" sign if the total ``name`` omits queues whose value is unknown."""
    if name not in totals.lower_bounds:
        return ""
    return format_html('<small title="{}">≥ </small>', _("The value is unknown for some queues."))


@register.filter
def axis_label(value: float) -> str:
    """Format a chart axis value: 5, 200, 50k, 2.5M."""
    for threshold, divisor, unit in ((1e9, 1e9, "G"), (1e6, 1e6, "M"), (1e4, 1e3, "k")):
        if value >= threshold:
            return f"{value / divisor:g}{unit}"
    return f"{value:,g}"


@register.filter
def setting_value(value: object, name: str) -> object:
    """Format the value of a queue argument or policy key, adding units to sizes and durations."""
    if name == "delivery-rate":
        return f"{value}/s"
    if name == "breaker-threshold":
        return f"{value} %"
    if isinstance(value, int) and name.endswith("bytes"):
        return size(value)
    if isinstance(value, int) and (
        name.endswith("-ms") or name in ("message-ttl", "expires", "consumer-timeout")
    ):
        return duration(value / 1000)
    return value


@register.filter
def timestamp(value: datetime | float | None) -> str | SafeString:
    """Format a time in the user's time zone, omitting today's date. The tooltip has the exact time."""
    if value is None:
        return UNKNOWN
    local_time = _to_local(value)
    today = local_time.date() == timezone.localtime().date()
    # Label UTC explicitly, so that it is not mistaken for local time.
    zone = " UTC" if local_time.tzname() == "UTC" else ""
    return _time_element(local_time, local_time.strftime("%H:%M:%S" if today else "%Y-%m-%d %H:%M:%S") + zone)


@register.simple_tag(takes_context=True)
def marked(context: template.Context, text: str) -> SafeString:
    """Render ``text`` with the matches of the page's message ``search`` highlighted."""
    return mark_matches(text, context.get("search") or "")


@register.filter
def break_after_dots(name: str) -> SafeString:
    """Let a dotted name wrap between its parts instead of inside a word."""
    first, *others = name.split(".")
    return format_html("{}{}", first, format_html_join("", ".<wbr>{}", ((part,) for part in others)))


@register.filter
def table_value(value: object) -> str:
    """Format an AMQP table value (a header or an argument) on one line."""
    decoded = decode_table_value(value)
    return decoded if isinstance(decoded, str) else json.dumps(decoded, ensure_ascii=False)


@register.filter
def ago(value: datetime | float | None) -> str | SafeString:
    """Format a relative time such as "3 min ago". The browser updates it; the tooltip is exact."""
    if value is None:
        return UNKNOWN
    local_time = _to_local(value)
    seconds = (timezone.now() - local_time).total_seconds()
    label = _("just now") if seconds < 45 else _("{time} ago").format(time=_approximate_duration(seconds))
    return _time_element(local_time, label, " data-ago")


@register.filter
def time_left(at: float) -> str:
    """Format the time until a Unix time, such as "in 5 h 12 min"."""
    seconds = round(at - timezone.now().timestamp())
    return _("in %s") % duration(seconds) if seconds > 0 else _("now")


def _to_local(value: datetime | float) -> datetime:
    local_time = value if isinstance(value, datetime) else datetime.fromtimestamp(value, UTC)
    return timezone.localtime(local_time)


def _time_element(local_time: datetime, label: str, extra: str = "") -> SafeString:
    zone = timezone.get_current_timezone_name()
    exact = f"{local_time:%Y-%m-%d %H:%M:%S}.{local_time.microsecond // 1000:03} ({zone})"
    return format_html(
        '<time datetime="{}" title="{}"{}>{}</time>',
        local_time.astimezone(UTC).isoformat(timespec="milliseconds"),
        exact,
        SafeString(extra),
        label,
    )


def _approximate_duration(seconds: float) -> str:
    if seconds < 5400:
        return _("{n} min").format(n=round(seconds / 60))
    if seconds < 129_600:
        return _("{n} h").format(n=round(seconds / 3600))
    return _("{n} days").format(n=round(seconds / 86_400))


_ROLES: Final = {
    "observer": lazy("observer"),
    "viewer": lazy("viewer"),
    "operator": lazy("operator"),
    "admin": lazy("admin"),
    "no role": lazy("no role"),
}


@register.filter
def role_label(name: str) -> str:
    """Translate the name of a built-in role. Custom role names are returned unchanged."""
    return str(_ROLES.get(name, name))


@register.filter
def message_tone(level: str) -> str:
    """Map a Django message level to a CSS tone: good, warn or bad."""
    return {"success": "good", "warning": "warn", "error": "bad"}.get(level, "")


@register.filter
def status(state: str, label: str = "") -> SafeString:
    """Render a state as a badge with a symbol, label and color, so that color is never the only cue."""
    style = STATUS_STYLES.get(state, StatusStyle("plain", "○", state))
    return status_badge(style.tone, style.symbol, label or style.label)


@register.filter
def site_status(role: str | None) -> SafeString:
    """Render the role of a site as a badge."""
    return status_badge(*SITE_ROLE_STYLES.get(role or "", STATUS_STYLES["unknown"]))


def status_badge(tone: str, symbol: str, label: object) -> SafeString:
    """Render a status badge with the given tone, symbol and label."""
    return format_html(
        '<span class="status {}"><span class="mark" aria-hidden="true">{}</span>{}</span>',
        tone,
        symbol,
        label,
    )


@register.filter
def queue_id(queue: Queue) -> str:
    """Return the element ID of a queue's table row."""
    return naming.dom_id(queue.vhost, queue.name)


@register.filter
def dom_id(name: str) -> str:
    """Return a safe element ID for an arbitrary name."""
    return naming.dom_id(name)


@register.filter
def get(mapping: Mapping[Any, Any], key: object) -> Any:
    """Return ``mapping[key]``, or None if the key is missing."""
    return mapping.get(key)


@register.filter
def replicas(queue: Queue) -> SafeString:
    """Render a queue's replica summary: the number running and the largest lag."""
    total = len(queue.replicas)
    lag = queue.max_replica_lag
    if not queue.replicated:
        label = _("transient") if queue.in_memory else _("single node")
        return format_html('<span class="status plain">{}</span>', label)
    label = _("{present} of {total}").format(present=queue.online_replica_count, total=total)
    tone = "plain"
    symbol = "◐" if lag else "●"
    if queue.online_replica_count < total:
        tone, symbol = ("bad", "■") if 2 * queue.online_replica_count <= total else ("warn", "▲")
    if lag:
        label += _(", {count} behind").format(count=abbreviate(lag))
    return status_badge(tone, symbol, label)


@register.simple_tag(takes_context=True)
def queue_url(context: template.Context, queue: Queue) -> str:
    """Return the URL of a queue's page in the current cluster."""
    return reverse("queue", args=(current_cluster(context).slug, queue.vhost, queue.name))


@register.simple_tag(takes_context=True)
def page_query(context: template.Context, **changes: object) -> str:
    """Return the page's query string with ``changes`` applied, for sort and pagination links."""
    page = context.get("page")
    if page is None:  # Only a live page has query state to preserve.
        return "?" + urlencode({name: value for name, value in changes.items() if value is not None})
    query: str = page.query_with(**changes)
    return query
