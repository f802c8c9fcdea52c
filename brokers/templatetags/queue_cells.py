"""Render the cells of a queue table row for the selected columns.

This is Python rather than a template for speed: a page has hundreds of cells and is rendered again whenever a
metric changes.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import Any, Final

from django import template
from django.urls import reverse
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString, mark_safe
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from brokers.domain.types import Queue
from brokers.framework.live.conditions import Condition, DeadLetterCount
from brokers.framework.live.page import row_cache
from brokers.framework.ui.labels import CONSUMER_STATUSES
from brokers.templatetags.components import sparkline
from brokers.templatetags.formatting import replicas, status, status_badge
from brokers.text.formatting import UNKNOWN, abbreviate, age, rate, size

register = template.Library()


def _number(value: int | None) -> SafeString:
    return _numeric(abbreviate(value), not value)


def _rate(value: float | None) -> SafeString:
    text = format_html("{}<small>/s</small>", rate(value))
    return _numeric(text, not value)


def _numeric(text: object, zero: bool = False) -> SafeString:
    return format_html('<td class="num{}">{}</td>', " zero" if zero else "", text)


def _text(text: object) -> SafeString:
    return format_html("<td>{}</td>", text)


def _ready_with_scheduled(queue: Queue) -> SafeString:
    label = _("%s scheduled") % abbreviate(queue.scheduled)
    text = format_html('<span class="tag">{}</span> {}', label, abbreviate(queue.ready))
    return _numeric(text, not queue.ready)


def _queue_type(queue: Queue) -> SafeString:
    labels = [_("stream")] if queue.type == "stream" else []
    labels += [
        _("replicated") if queue.replicated else _("transient") if queue.in_memory else _("single node")
    ]
    labels += [_("exclusive")] if queue.exclusive else []
    labels += [_("auto-delete")] if queue.auto_delete else []
    labels += [_("message groups")] if queue.group_header else []
    labels += [_("due header")] if queue.due_header else []
    return _text(", ".join(labels))


def _condition(slug: str, condition: Condition) -> SafeString:
    badge = status(condition.status, condition.label)
    if condition.alert:
        badge = format_html('<a href="{}">{}</a>', reverse("alert", args=(slug, condition.alert)), badge)
    return format_html('<td><span class="name condition" title="{}">{}</span></td>', condition.label, badge)


def _dead_letters(slug: str, dead_letters: DeadLetterCount) -> SafeString:
    count = dead_letters.count.value
    queue = dead_letters.queue
    if not (count and queue):
        return _number(count)
    url = reverse("dead-letter-queue", args=(slug, *queue))
    bound = "≤ " if dead_letters.is_shared else ""
    return _numeric(
        format_html('<span title="{}"><a href="{}">{}{}</a></span>', queue[1], url, bound, abbreviate(count))
    )


_CELLS: Final[dict[str, Callable[[Queue], SafeString]]] = {
    "vhost": lambda queue: _text(queue.vhost),
    "type": _queue_type,
    "messages": lambda queue: _number(queue.messages),
    "ready": lambda queue: _number(queue.ready),
    "unacked": lambda queue: _number(queue.unacked),
    "scheduled": lambda queue: _number(queue.scheduled),
    "publish": lambda queue: _rate(queue.publish_rate),
    "deliver": lambda queue: _rate(queue.deliver_rate),
    "ack": lambda queue: _rate(queue.ack_rate),
    "dead": lambda queue: _rate(queue.dead_letter_rate),
    "consumers": lambda queue: _number(queue.consumer_count.value),
    "oldest": lambda queue: _numeric(age(queue.oldest_age) if queue.depth else UNKNOWN, not queue.depth),
    "size": lambda queue: _numeric(size(queue.bytes), not queue.bytes),
    "policy": lambda queue: _text(queue.policy or UNKNOWN),
    "leader": lambda queue: _text(queue.leader or UNKNOWN),
    "lag": lambda queue: _text(replicas(queue)),
}


_ORIGINS: Final = {
    "argument": gettext_lazy("the queue's argument"),
    "policy": gettext_lazy("the policy"),
    "operator policy": gettext_lazy("the operator policy"),
    "default": gettext_lazy("the broker's default"),
}


@register.filter
def consumer_status(state: str) -> SafeString:
    """Render a consumer's status badge."""
    return status_badge(*CONSUMER_STATUSES[state])


@register.filter
def setting_origin(name: str) -> Any:
    """Return the label for the source of a queue setting."""
    return _ORIGINS.get(name, name)


@register.simple_tag
def queue_cells(slug: str, row: Any, columns: Sequence[str]) -> SafeString:
    """Render all cells of a row except the first."""
    cells = []
    for name in columns[1:]:
        if name == "trend":
            cells.append(_numeric(sparkline(row.depths, _sparkline_label(row.depths))))
        elif name == "state":
            cells.append(_condition(slug, row.condition))
        elif name == "overdue":
            cells.append(_numeric(age(row.lag), not row.lag))
        elif name == "dead_letters":
            cells.append(_dead_letters(slug, row.dead_letters))
        elif name == "ready" and row.queue.scheduled and "scheduled" not in columns:
            cells.append(_ready_with_scheduled(row.queue))
        else:
            cells.append(_CELLS[name](row.queue))
    return format_html_join("", "{}", ((cell,) for cell in cells)) if cells else mark_safe("")


def _sparkline_label(depths: Sequence[int]) -> str:
    if len(depths) < 2:
        return ""
    return _("messages, from {first} to {last}").format(
        first=abbreviate(depths[0]), last=abbreviate(depths[-1])
    )


@register.simple_tag(takes_context=True)
def cached_row(
    context: Any, row_template: str, name: str, item: Any, key: Hashable, variant: Sequence[Hashable]
) -> SafeString:
    """Render a row through the row cache. See ``live.page.Rows`` for ``key`` and ``variant``."""
    return row_cache.render(row_template, context.flatten(), name, item, key, tuple(variant))
