"""Describes the messages that a search could not examine completely, for pages and plans."""

from __future__ import annotations

from collections.abc import Mapping

from brokers.adapters.interfaces.messages import MAX_DECODED_BYTES, MAX_JSON_BYTES, SearchGap
from brokers.text.translatable import format_plural
from brokers.text.translatable import gettext as _


def describe_search_gaps(counts: Mapping[str, int]) -> tuple[str, ...]:
    """Return one sentence for each ``SearchGap`` in ``counts``, which maps it to a number of messages."""
    return tuple(
        format_plural(
            "%(count)s message was not fully searched: %(reason)s.",
            "%(count)s messages were not fully searched: %(reason)s.",
            count,
            reason=_reason(gap),
        )
        for gap, count in sorted(counts.items())
        if count
    )


def _reason(gap: str) -> str:
    match gap:
        case SearchGap.TOO_LARGE:
            return _(
                "the decoded body exceeds the size limit (at most %s MiB), so only its beginning was searched"
            ) % (MAX_DECODED_BYTES >> 20)
        case SearchGap.FIELDS_TOO_LARGE:
            return _(
                "name=value terms do not apply to JSON bodies that are larger than %s KiB or nested too deeply; "
                "search for the value alone"
            ) % (MAX_JSON_BYTES >> 10)
        case SearchGap.TOO_MANY_OCCURRENCES:
            return _("the search terms occur too often inside other words; use longer terms")
        case SearchGap.BINARY_FORMAT:
            return _("in MessagePack, Avro and Protobuf bodies only strings are found, not numbers or fields")
        case SearchGap.MASKED:
            return _("with masking, only the beginning of a large body is searched, and no binary body")
        case SearchGap.DAMAGED:
            return _("the stored copy is damaged or missing; search again after it has been repaired")
        case SearchGap.REMOVED:
            return _("retention has removed that part of the history in the meantime")
        case SearchGap.NO_TRACE:
            return _("the outcome and the consumer were not recorded")
        case SearchGap.NOT_READ:
            return _("the console reads only the oldest messages of a long RabbitMQ queue")
    return _("the body is corrupt or its content encoding is not supported, so it was skipped")
