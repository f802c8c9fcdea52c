"""Stable codes for the messages that nodes report to operators.

The console translates a message by its code, so the English text can change freely. Codes and placeholder names
are part of the control protocol: never rename or reuse one. They travel in two optional fields next to the text::

    {"text": "vhost 'shop' not found", "text_code": "vhost-not-found", "values": {"name": "'shop'"}}

A receiver shows the English text if the code is absent or unknown.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Any, Final, Self


class TextCode(StrEnum):
    """Identifies a user-facing text, for translation. ``ControlError.code`` identifies only an error's class."""

    NO_NODE_RESPONDED = "no-node-responded"
    NO_RESPONSE = "no-response"
    VHOST_NOT_FOUND = "vhost-not-found"
    QUEUE_NOT_FOUND = "queue-not-found"
    EXCHANGE_NOT_FOUND = "exchange-not-found"
    DELAYED_EXCHANGE_NOT_FOUND = "delayed-exchange-not-found"
    CONNECTION_NOT_FOUND = "connection-not-found"
    NO_LEADER = "no-leader"
    NO_MAJORITY = "no-majority"
    NOT_LEADER = "not-leader"
    NO_LONGER_LEADER = "no-longer-leader"
    ALREADY_LEADER = "already-leader"
    NO_TRANSFER_TARGET = "no-transfer-target"
    TRANSFER_TARGET_UNREACHABLE = "transfer-target-unreachable"
    TRANSFER_TARGET_DRAINED = "transfer-target-drained"
    TRANSFER_TARGET_NOT_READY = "transfer-target-not-ready"
    TRANSFER_TARGET_LAGGING = "transfer-target-lagging"
    TRANSFER_TIMED_OUT = "transfer-timed-out"
    PUBLISHING_BLOCKED = "publishing-blocked"
    LOOPBACK_ONLY = "loopback-only"
    CONSOLE_REPLACED = "console-replaced"

    # Why a redrive or discard left messages in their queue. The text follows a count: "3 held by consumers".
    SKIPPED_UNACKED = "skipped-unacked"
    SKIPPED_QUEUE_FULL = "skipped-queue-full"
    SKIPPED_QUEUES_FULL = "skipped-queues-full"
    SKIPPED_NO_SOURCE = "skipped-no-source"
    SKIPPED_SOURCE_DELETED = "skipped-source-deleted"
    SKIPPED_SOURCE_NOT_PLANNED = "skipped-source-not-planned"
    SKIPPED_EXCHANGE_DELETED = "skipped-exchange-deleted"
    SKIPPED_UNROUTABLE = "skipped-unroutable"
    SKIPPED_NO_RECIPIENT = "skipped-no-recipient"
    SKIPPED_WORK_LIMIT = "skipped-work-limit"


def gettext_noop(message: str) -> str:
    """Mark ``message`` for extraction into the console's catalog. The engine does not import Django."""
    return message


TEMPLATES: Final[Mapping[str, str]] = {
    TextCode.NO_NODE_RESPONDED: gettext_noop("no node responded to %(method)s: %(reason)s"),
    TextCode.NO_RESPONSE: gettext_noop(
        "%(method)s was sent but got no response, so it may have taken effect: %(reason)s"
    ),
    TextCode.VHOST_NOT_FOUND: gettext_noop("vhost %(name)s not found"),
    TextCode.QUEUE_NOT_FOUND: gettext_noop("queue %(name)s not found in vhost %(vhost)s"),
    TextCode.EXCHANGE_NOT_FOUND: gettext_noop("exchange %(name)s not found in vhost %(vhost)s"),
    TextCode.DELAYED_EXCHANGE_NOT_FOUND: gettext_noop(
        "delayed exchange %(name)s not found in vhost %(vhost)s"
    ),
    TextCode.CONNECTION_NOT_FOUND: gettext_noop("connection %(name)s not found"),
    TextCode.NO_LEADER: gettext_noop("queue %(name)s has no reachable leader; try again later"),
    TextCode.NO_MAJORITY: gettext_noop(
        "%(node)s cannot reach a majority of the cluster, so its data may be outdated; check the other nodes"
    ),
    TextCode.NOT_LEADER: gettext_noop("%(node)s is not the leader of queue %(name)s"),
    TextCode.NO_LONGER_LEADER: gettext_noop(
        "%(node)s cannot confirm that it is the leader of queue %(name)s"
    ),
    TextCode.ALREADY_LEADER: gettext_noop("%(node)s is already the leader of queue %(name)s"),
    TextCode.NO_TRANSFER_TARGET: gettext_noop(
        "queue %(name)s has no other reachable replica to transfer leadership to"
    ),
    TextCode.TRANSFER_TARGET_UNREACHABLE: gettext_noop(
        "queue %(name)s has no reachable replica on %(node)s to transfer leadership to"
    ),
    TextCode.TRANSFER_TARGET_DRAINED: gettext_noop(
        "%(node)s is drained for maintenance; return it to service or choose another node"
    ),
    TextCode.TRANSFER_TARGET_NOT_READY: gettext_noop(
        "%(node)s is starting, stopping or not responding; wait for it, or choose another node"
    ),
    TextCode.TRANSFER_TARGET_LAGGING: gettext_noop(
        "%(node)s is %(lag)s entries behind the leader; clients would have to wait while it catches up"
    ),
    TextCode.TRANSFER_TIMED_OUT: gettext_noop("%(node)s did not become the leader within %(seconds)s s"),
    TextCode.PUBLISHING_BLOCKED: gettext_noop("the cluster is blocking publishers: %(reason)s"),
    TextCode.LOOPBACK_ONLY: gettext_noop(
        "the nodes listen only on the loopback interface; to let other machines join, restart with "
        "MQ_HOST set to this machine's network address (MQ_HOST=10.0.0.1 mqconsole run)"
    ),
    TextCode.CONSOLE_REPLACED: gettext_noop(
        "the cluster refused %(method)s, because this console was replaced by the one on %(host)s; use that console"
    ),
    TextCode.SKIPPED_UNACKED: gettext_noop("held by consumers"),
    TextCode.SKIPPED_QUEUE_FULL: gettext_noop("rejected by a full or fenced queue"),
    TextCode.SKIPPED_QUEUES_FULL: gettext_noop("rejected by a full or fenced queue (%(names)s)"),
    TextCode.SKIPPED_NO_SOURCE: gettext_noop("with no recorded source queue"),
    TextCode.SKIPPED_SOURCE_DELETED: gettext_noop("skipped because the source queue %(name)s was deleted"),
    TextCode.SKIPPED_SOURCE_NOT_PLANNED: gettext_noop("from a queue not included in the plan"),
    TextCode.SKIPPED_EXCHANGE_DELETED: gettext_noop("addressed to a deleted exchange"),
    TextCode.SKIPPED_UNROUTABLE: gettext_noop("unroutable (no matching queue)"),
    TextCode.SKIPPED_NO_RECIPIENT: gettext_noop("without a subscribed MQTT session"),
    TextCode.SKIPPED_WORK_LIMIT: gettext_noop("over the routing work limit"),
}
"""The English template of each code, which is also its message ID in the translation catalog."""


class CodedText(str):
    """An English message together with its code and the values of its placeholders."""

    code: str
    """A ``TextCode``, or a code from a newer node that this version does not know."""
    values: Mapping[str, str]

    def __new__(cls, text: str, code: str = "", values: Mapping[str, str] | None = None) -> Self:
        instance = super().__new__(cls, text)
        instance.code = code
        instance.values = values or {}
        return instance


def coded_text(code: TextCode, **values: object) -> CodedText:
    """Render the English message for ``code``. Each value is converted with ``str()``."""
    strings = {name: str(value) for name, value in values.items()}
    return CodedText(TEMPLATES[code] % strings, code.value, strings)


def code_fields(text: str) -> dict[str, Any]:
    """Return the protocol fields that identify ``text``, or an empty dict if it has no code."""
    return {"text_code": text.code, "values": dict(text.values)} if isinstance(text, CodedText) else {}


def with_code(text: str, fields: Mapping[str, Any]) -> str:
    """Attach the code in ``fields`` to ``text``. Return ``text`` as it is if the fields are absent or malformed."""
    code = fields.get("text_code")
    values = fields.get("values")
    if isinstance(code, str) and isinstance(values, dict):
        return CodedText(text, code, values)
    return text
