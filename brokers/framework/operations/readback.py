"""Helpers for ``verify_result`` that compare a stored queue, exchange, policy or user with the request."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Final, Self, cast

from brokers.text.translatable import Text
from brokers.text.translatable import gettext as _

METADATA_TIMEOUT_S: Final = 5.0
"""Time for a committed change to reach the node that the verification queries."""


class FinalProblem(Text):
    """A final verification error, such as a rejected request. The verification is not retried for it."""

    def __new__(cls, text: str) -> Self:
        return cast(Self, super().__new__(cls, text, getattr(text, "source", None)))


def differences(name: str, stored: object | None, expected: Mapping[str, object]) -> Iterator[str]:
    """Yield a sentence for each attribute of the record ``stored`` that is not as ``expected``."""
    if stored is None:
        yield _("%s does not exist, although the broker accepted the request.") % name
        return
    for field, value in expected.items():
        actual = getattr(stored, field)
        if isinstance(actual, tuple):  # Tags, whose order has no meaning.
            actual = sorted(set(actual))
            value = sorted(set(value))  # type: ignore[call-overload]
        if actual != value:
            yield _("%(name)s: %(field)s is %(actual)s instead of %(expected)s.") % {
                "name": name,
                "field": field,
                "actual": format_value(actual),
                "expected": format_value(value),
            }


def verify_deleted(name: str, stored: object | None) -> Iterator[str]:
    """Yield an error sentence if the object ``stored``, which should have been deleted, is not None."""
    if stored is not None:
        yield _("%s still exists, although the broker accepted the request to delete it.") % name


def format_value(value: object) -> str:
    return json.dumps(value, ensure_ascii=False, default=str)
