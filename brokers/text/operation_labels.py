"""Display names of operation types and targets. ``models`` uses them and must not import ``operations``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Protocol

from django.utils.functional import Promise

from brokers.text import plurals
from brokers.text.translatable import gettext, gettext_noop

IMPLIED_TARGETS: Final = {gettext_noop("the cluster"), gettext_noop("the console")}
"""The targets of operations that cannot have any other target. Titles omit them."""
TRANSLATABLE_TARGETS: Final = {
    *IMPLIED_TARGETS,
    gettext_noop("the definitions"),
    gettext_noop("the whole cluster"),
}
"""Operation targets that are fixed phrases rather than resource names, and are therefore translated."""
COUNT_FORMATTERS: Final = {"queue": plurals.queues, "queues": plurals.queues, "backups": plurals.backups}
"""Formatters for targets of the form "<count> <noun>", keyed by the noun."""


def format_target(target: str) -> str:
    """Translate an operation's target, such as "3 queues". It is stored in English to detect duplicates."""
    if target in TRANSLATABLE_TARGETS:
        return gettext(target)
    number, _, noun = target.partition(" ")
    digits = number.replace(",", "")
    return COUNT_FORMATTERS[noun](int(digits)) if noun in COUNT_FORMATTERS and digits.isdecimal() else target


class _HasTitle(Protocol):
    @property
    def title(self) -> str | Promise: ...


_operation_types: Mapping[str, _HasTitle] = {}


def register_operation_types(types: Mapping[str, _HasTitle]) -> None:
    """Use ``types`` to look up titles. The operation framework calls this at startup."""
    global _operation_types
    _operation_types = types


def operation_title(name: str) -> str:
    """Return the title of an operation type, including one from another release."""
    operation_type = _operation_types.get(name)
    return name.replace("-", " ").capitalize() if operation_type is None else str(operation_type.title)
