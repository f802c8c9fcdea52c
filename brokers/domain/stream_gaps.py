"""Ranges of a stream whose messages exist, or may exist, but could not be read."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, Literal, NamedTuple

from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_noop, join_texts, ngettext

GapCause = Literal["compressed", "unconvertible", "abandoned", "unverified"]

CAUSES: Final[Mapping[GapCause, str]] = {
    "compressed": gettext_noop(
        "they are in compressed sub-entry batches, which RabbitMQ delivers only to stream protocol clients"
    ),
    "unconvertible": gettext_noop(
        "RabbitMQ closes the connection when it converts them to AMQP 0-9-1; read them with an AMQP 1.0 or "
        "stream protocol client"
    ),
    "abandoned": gettext_noop(
        "reading stopped after too many messages that RabbitMQ cannot convert to AMQP 0-9-1"
    ),
    "unverified": gettext_noop(
        "RabbitMQ did not deliver these offsets. At the stream's end, a replica may lag, and may lack more. "
        "Otherwise, the stream protocol port must be reachable to check whether they are compressed messages or "
        "only offset tracking entries"
    ),
}
MAX_RANGES_IN_TEXT: Final = 20


class Gap(NamedTuple):
    """A range of stream offsets, ``first`` to ``end`` - 1, whose messages could not be read.

    RabbitMQ's consumer offset tracking entries and expired messages are not gaps.
    """

    first: int
    end: int
    cause: GapCause


def count_messages(gaps: Iterable[Gap]) -> int:
    return sum(gap.end - gap.first for gap in gaps)


def clip(gaps: Iterable[Gap], first: int, end: int) -> list[Gap]:
    """Return the parts of the unreadable stream ranges ``gaps`` within the offsets ``first`` to ``end`` - 1."""
    clipped = (Gap(max(gap.first, first), min(gap.end, end), gap.cause) for gap in gaps)
    return [gap for gap in clipped if gap.first < gap.end]


def merge(gaps: Iterable[Gap]) -> list[Gap]:
    """Sort the unreadable stream ranges ``gaps``, and join those with the same cause that touch or overlap."""
    merged: list[Gap] = []
    for gap in sorted(gaps):
        if merged and merged[-1].cause == gap.cause and merged[-1].end >= gap.first:
            merged[-1] = merged[-1]._replace(end=max(gap.end, merged[-1].end))
        else:
            merged.append(gap)
    return merged


def describe_gaps(gaps: Iterable[Gap]) -> str:
    """Describe a stream's unreadable messages: one sentence per cause, with their number and offsets."""
    return join_texts(" ", _describe_each_cause(merge(gaps)))


def _describe_each_cause(gaps: Sequence[Gap]) -> Iterator[str]:
    for cause, reason in CAUSES.items():
        if selected := [gap for gap in gaps if gap.cause == cause]:
            ranges = [
                str(gap.first) if gap.end == gap.first + 1 else f"{gap.first}-{gap.end - 1}"
                for gap in selected[:MAX_RANGES_IN_TEXT]
            ]
            yield ngettext(
                "%(count)s message is unreadable (offset %(offsets)s): %(reason)s.",
                "%(count)s messages are unreadable (offsets %(offsets)s): %(reason)s.",
                count_messages(selected),
            ) % {
                "count": f"{count_messages(selected):,}",
                "offsets": ", ".join(ranges) + (", ..." if len(selected) > len(ranges) else ""),
                "reason": _(reason),
            }
