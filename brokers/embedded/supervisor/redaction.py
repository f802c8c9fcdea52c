"""Removes secrets and message content from the text of a diagnostics report."""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Collection, Iterable, Iterator
from typing import Final

from brokers.embedded.engine.control.log_rows import LogEntry
from brokers.embedded.engine.json_log import format_timestamp
from brokers.embedded.engine.log_files import SUPERVISOR_LOGGER
from brokers.embedded.engine.safe_log import escape
from brokers.system.secret_url import MASK, redact_urls
from brokers.text.client_data import redact_client_data

OWN_LOGGERS: Final = frozenset({"brokers", "monitoring", "mqconsole", "__main__", SUPERVISOR_LOGGER})
"""The loggers whose text is included. Libraries log whole messages (Celery) and password links (Django)."""
MAX_TRACEBACK_PAUSE_S: Final = 1.0
MIN_DISTINCT_CHARS: Final = 8
"""A shorter secret is masked only as a whole word, because it also occurs inside unrelated words."""

_SYSTEM_ERRORS: Final = frozenset(repr(os.strerror(code)) for code in errno.errorcode)
# An exception's text and further lines, such as PostgreSQL's DETAIL, can contain any data. Shortening can remove
# an opening quote.
_UNSAFE_REST: Final = re.compile(
    r"((?:(?<=\wError:)|(?<=Exception:)) (?!\[Errno )|\\n|\[\d+ characters omitted\]).*"
)
_QUOTED: Final = re.compile(
    r"""(?P<resource>\b(?:[Qq]ueue|exchange|vhost|responded to) )?(?<!\w)b?(['"])(?:\\.?|(?!\2)[^\\])*(?:\2|$)"""
)
_LONG_WORD: Final = re.compile(r"[\w+=-]{24,}")
_IDENTIFIER: Final = re.compile(r"[a-z_-]+(=\d*)?|[A-Z_]+")
_TRACEBACK_PART: Final = re.compile(
    r'[ |]*(File "[^"]+", line \d+,? in [\w<>.]+$'
    r"|(?:(?:brokers|monitoring|mqconsole)\.[\w.]+|[\w.]*(?:Error|Exception))(?=:|$)(?:: \[Errno \d+\])?)"
)


def redact(line: str, secrets: Collection[str]) -> str:
    """Mask ``secrets``, URLs except for their hosts, words that look like keys, and quoted values.

    Log messages and errors quote the values that come from outside. Only the names of resources are retained.
    """
    line = redact_client_data(line)
    for secret in sorted(secrets, key=len, reverse=True):
        boundary = r"\b" if len(secret) < MIN_DISTINCT_CHARS and secret.isalnum() else ""
        line = re.sub(boundary + re.escape(secret) + boundary, MASK, line)
    line = _QUOTED.sub(
        lambda match: match[0] if match["resource"] or match[0] in _SYSTEM_ERRORS else f"'{MASK}'", line
    )
    line = _UNSAFE_REST.sub(" [omitted]", escape(redact_urls(line)))
    return _LONG_WORD.sub(lambda word: word[0] if _IDENTIFIER.fullmatch(word[0]) else MASK, line)


def format_log(entries: Iterable[LogEntry], is_complete: bool) -> Iterator[str]:
    """Format ``entries``, oldest first, with only the frames and the exception types of their tracebacks.

    ``is_complete`` means that they begin at the start of the log. The result still needs ``redact``.
    """
    # An uncaught exception's text follows its traceback as plain output, of any number of lines.
    is_in_traceback = not is_complete
    previous_at = None
    for entry in entries:
        if entry.at and previous_at and entry.at - previous_at > MAX_TRACEBACK_PAUSE_S:
            is_in_traceback = False
        previous_at = entry.at
        text, *traceback = entry.text.split("\n")
        is_in_traceback = not entry.logger and (is_in_traceback or "Traceback (" in text or bool(traceback))
        if is_in_traceback or (entry.logger and entry.logger.partition(".")[0] not in OWN_LOGGERS):
            traceback = [text, *traceback]
            text = "[omitted]"
        time = format_timestamp(entry.at) if entry.at else "-"
        parts = (match[1].replace('"', "") for line in traceback if (match := _TRACEBACK_PART.match(line)))
        source = f"{entry.level.upper()} {entry.logger}" if entry.logger else "OUTPUT"
        yield "\n    ".join((f"{time} {source}: {text}", *parts))
