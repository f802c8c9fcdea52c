"""Keeps the failure of an observer, such as the event exchange, away from the action that it observes."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import wraps

_log = logging.getLogger(__name__)


def observer[**Arguments](function: Callable[Arguments, None]) -> Callable[Arguments, None]:
    """Log the exceptions of ``function`` instead of raising them. The caller must not depend on its effects."""
    failures = 0

    @wraps(function)
    def isolated(*args: Arguments.args, **kwargs: Arguments.kwargs) -> None:
        nonlocal failures
        try:
            function(*args, **kwargs)
        except Exception:
            failures += 1
            if failures.bit_count() == 1:  # Only powers of two, because it may fail for every message.
                _log.exception("the observer %s failed (failure %d)", function.__qualname__, failures)

    return isolated
