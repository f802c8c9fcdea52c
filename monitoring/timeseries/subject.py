"""The subjects of time series, and the subject names of queues."""

from __future__ import annotations

from typing import Final, NamedTuple

from brokers.domain.types import QueueKey
from brokers.text.naming import escape_for_storage, unescape_stored

_SEPARATOR: Final = ": "


class Subject(NamedTuple):
    """A cluster (with an empty ``name``), node, queue (see ``subject_of_queue``) or console service."""

    kind: str
    name: str


def subject_of_queue(vhost: str, name: str) -> str:
    """Return the subject name of a queue. The default virtual host is omitted.

    The name looks like ``naming.queue_name``, but is reversible: ": " and "%" in a virtual host are escaped
    as "%3A " and "%25", and "/" is included if the queue name contains ": ". Characters that a database could
    reject are escaped as well.
    """
    vhost, name = escape_for_storage(vhost), escape_for_storage(name)
    if vhost == "/" and _SEPARATOR not in name:
        return name
    return f"{vhost.replace('%', '%25').replace(_SEPARATOR, '%3A ')}{_SEPARATOR}{name}"


def queue_of_subject(subject: str) -> QueueKey:
    """Return the virtual host and queue name. This is the inverse of ``subject_of_queue``."""
    vhost, separator, name = unescape_stored(subject).partition(_SEPARATOR)
    if not separator:
        return "/", vhost
    return vhost.replace("%3A ", _SEPARATOR).replace("%25", "%"), name
