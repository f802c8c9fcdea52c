"""What nodes say most to operators, for readers of other languages. What is not here stays English."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache

from brokers.shared.translatable import gettext, gettext_noop

_TEXTS = (
    gettext_noop("no node answered %(method)s: %(why)s"),
    gettext_noop("%(method)s was sent but not answered, it may have been carried out: %(why)s"),
    gettext_noop("there is no queue %(name)s in vhost %(vhost)s"),
    gettext_noop("there is no vhost %(name)s"),
    gettext_noop("there is no connection %(name)s"),
    gettext_noop("queue %(name)s has no leader now that could be asked"),
    gettext_noop("queue %(name)s has no other replica in reach that could take over"),
    gettext_noop("queue %(name)s has no replica on %(node)s in reach that could take over"),
    gettext_noop("%(node)s leads queue %(name)s already"),
    gettext_noop("%(node)s is drained for maintenance; bring it back, or choose another node"),
    gettext_noop("%(node)s is %(lag)s entries behind: clients would have to wait for it"),
    gettext_noop("%(node)s has not taken over within %(time)s s"),
    gettext_noop("%(node)s does not lead queue %(name)s now"),
    gettext_noop("%(node)s does not lead queue %(name)s any more"),
    gettext_noop("the cluster takes no messages: %(why)s"),
    gettext_noop(
        "the nodes listen on this machine alone; start it anew with MQ_HOST set to its address in the network "
        "(MQ_HOST=10.0.0.1 mqconsole run), then other machines can join"
    ),
    # Why messages stay in their queue when they are redriven or discarded.
    gettext_noop("held by consumers"),
    gettext_noop("refused by a full queue"),
    gettext_noop("without a word of where it came from"),
    gettext_noop("from queue %(name)s, which is no more"),
    gettext_noop("from a queue that the plan did not include"),
    gettext_noop("its exchange is no more"),
    gettext_noop("no queue takes it"),
    gettext_noop("routing exceeds the work limit"),
)


def translatable(text: str) -> str:
    """What a node said, as a text that can be read in other languages where it is a known one."""
    for pattern, message in _patterns():
        if found := pattern.fullmatch(text):
            values = found.groupdict()
            return gettext(message) % values if values else gettext(message)
    return text


@cache
def _patterns() -> tuple[tuple[re.Pattern[str], str], ...]:
    return tuple((re.compile("".join(_pattern(message)), re.DOTALL), message) for message in _TEXTS)


def _pattern(message: str) -> Iterator[str]:
    for place, part in enumerate(re.split(r"%\((\w+)\)s", message)):
        yield f"(?P<{part}>.+?)" if place % 2 else re.escape(part)
