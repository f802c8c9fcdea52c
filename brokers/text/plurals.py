"""Pluralized counts for operation messages, such as "1 message" and "2 queues"."""

from __future__ import annotations

from brokers.text.translatable import format_plural, gettext


def messages(count: int | None) -> str:
    if count is None:
        return gettext("an unknown number of messages")
    return format_plural("%(count)s message", "%(count)s messages", count)


def discarded(count: int | None) -> str:
    if count is None:
        return gettext("Discarded an unknown number of messages.")
    return format_plural("Discarded %(count)s message.", "Discarded %(count)s messages.", count)


def queues(count: int) -> str:
    return format_plural("%(count)s queue", "%(count)s queues", count)


def backups(count: int) -> str:
    return format_plural("%(count)s backup", "%(count)s backups", count)


def definitions(count: int) -> str:
    return format_plural("%(count)s definition", "%(count)s definitions", count)


def leaders(count: int) -> str:
    return format_plural("%(count)s leader", "%(count)s leaders", count)


def connections(count: int) -> str:
    return format_plural("%(count)s connection", "%(count)s connections", count)


def nodes(count: int) -> str:
    return format_plural("%(count)s node", "%(count)s nodes", count)
