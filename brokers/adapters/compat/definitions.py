"""Adapts definitions from other clusters, in RabbitMQ's format, so that RabbitMQ accepts them."""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping
from typing import Any, Final

from brokers.adapters.compat.releases import MIRRORING_REMOVED_SINCE
from brokers.adapters.definition_items import (
    GLOBAL_PARAMETERS,
    Omission,
    Row,
    policy_in,
    unsupported_setting,
    vhost_metadata,
)
from brokers.adapters.interfaces.content import Definitions
from brokers.engine.control.definition_rows import SECTIONS
from brokers.engine.core.queue.arguments import TRAFFIC_CONTROL_ARGUMENTS
from brokers.utils.translatable import gettext as _

QUEUE_TYPE_ARGUMENT: Final = "x-queue-type"
CLASSIC_ONLY_ARGUMENTS: Final = frozenset({"x-max-priority", "x-queue-mode", "x-queue-master-locator"})
"""Arguments that quorum queues reject."""
UNDEFINED: Final = "undefined"
"""The default queue type that some RabbitMQ releases export for a virtual host that has none.

If this value is imported, new queues are classic queues but report the type "undefined", and redeclaring them
as classic fails.
"""
HASHING_MODULE_PREFIX: Final = "rabbit_password_hashing_"
EMBEDDED_ONLY_KEYS: Final = frozenset(
    {"retry-attempts", "retry-backoff", "retention-bytes", "retention-ms"}
) | {name.removeprefix("x-") for name in TRAFFIC_CONTROL_ARGUMENTS}
"""Queue settings that only the embedded cluster supports. RabbitMQ rejects a policy that has one."""
DELAYED_RETRY_KEYS: Final = frozenset({"delayed-retry-type", "delayed-retry-min", "delayed-retry-max"})
DELAYED_RETRY_SINCE: Final = (4, 3)
"""Earlier releases reject a policy that has one of ``DELAYED_RETRY_KEYS``."""
MIRRORING_KEYS: Final = frozenset(
    {
        "ha-mode",
        "ha-params",
        "ha-promote-on-failure",
        "ha-promote-on-shutdown",
        "ha-sync-batch-size",
        "ha-sync-mode",
    }
)
"""Policy keys that are rejected by releases without classic queue mirroring."""
PLUGINS: Final = {
    "shovel": "rabbitmq_shovel",
    "federation-upstream": "rabbitmq_federation",
    "federation-upstream-set": "rabbitmq_federation",
}
"""The plugin that each parameter component, and the policy key of the same name, needs."""


def for_rabbitmq(definitions: Definitions, release: tuple[int, ...] = ()) -> Definitions:
    """Convert definitions so that the given RabbitMQ ``release`` accepts them.

    Queues without a type, which the embedded cluster replicates, become quorum queues. Password hashes that
    RabbitMQ cannot check and policy keys that the release does not support are removed.
    """
    unknown = _unknown_policy_keys(release)
    default_types = {
        row["name"]: vhost_metadata(row).get("default_queue_type") for row in definitions.get("vhosts", ())
    }
    policies = [_without_keys(unknown, row) for row in definitions.get("policies", ())]
    return {
        **definitions,
        "policies": [row for row in policies if row["definition"] != {}],
        "parameters": [
            {**row, "value": _without_keys(unknown, row["value"])}
            if row["component"] == "operator_policy"
            else row
            for row in definitions.get("parameters", ())
        ],
        "vhosts": [_without_undefined_default(row) for row in definitions.get("vhosts", ())],
        "queues": [
            _with_type(row, default_types.get(row.get("vhost"))) for row in definitions.get("queues", ())
        ],
        "users": [_with_supported_hash(row) for row in definitions.get("users", ())],
    }


def omissions(
    section: str, row: Row, release: tuple[int, ...], exchange_types: Container[str], plugins: Container[str]
) -> Iterator[Omission]:
    """Yield the parts of one exported definition (a queue, policy, ...) that RabbitMQ would reject or ignore.

    This includes the settings that ``for_rabbitmq`` removes.
    """
    policy = policy_in(section, row)
    unknown = sorted(_unknown_policy_keys(release) & policy.definition.keys()) if policy else []
    if policy and unknown and len(unknown) == len(policy.definition):
        yield Omission(section, row, unsupported_setting(", ".join(unknown)))
        return
    if reason := _rejection(section, row, exchange_types, plugins):
        yield Omission(section, row, reason)
        return
    if section == "queues":
        unknown = sorted({f"x-{name}" for name in EMBEDDED_ONLY_KEYS} & (row.get("arguments") or {}).keys())
    for name in unknown:
        yield Omission(section, row, unsupported_setting(name), is_whole=False)
    if section == "users" and row.get("password_hash") and not _with_supported_hash(row)["password_hash"]:
        reason = _("RabbitMQ cannot check this password hash, so set a new password")
        yield Omission(section, row, reason, is_whole=False)


def _rejection(section: str, row: Row, exchange_types: Container[str], plugins: Container[str]) -> str:
    if section not in (*SECTIONS, GLOBAL_PARAMETERS):
        return _("RabbitMQ does not import the section %s") % section
    if section == "exchanges" and row.get("type", "direct") not in exchange_types:
        return _("this cluster has no exchange type %s") % row["type"]
    if section == "queues" and row["name"].startswith("amq."):
        return _("names that begin with amq. are reserved")
    if section == "bindings" and "~" in str(row.get("routing_key")) and row.get("arguments"):
        return _("RabbitMQ's management API fails on bindings with both a ~ in the routing key and arguments")
    policy = policy_in(section, row)
    for name in policy.definition if policy else [row.get("component", "")]:
        if name in PLUGINS and PLUGINS[name] not in plugins:
            return _("the plugin %s is not enabled") % PLUGINS[name]
    return ""


def _unknown_policy_keys(release: tuple[int, ...]) -> frozenset[str]:
    unknown = EMBEDDED_ONLY_KEYS | (MIRRORING_KEYS if release >= MIRRORING_REMOVED_SINCE else frozenset())
    return unknown if release >= DELAYED_RETRY_SINCE else unknown | DELAYED_RETRY_KEYS


def with_default_type(row: Mapping[str, Any], queue_type: str) -> dict[str, Any]:
    """Return a queue row with the type ``queue_type``, unless it already specifies one."""
    arguments = {QUEUE_TYPE_ARGUMENT: queue_type, **row.get("arguments", {})}
    return {
        **row,
        "arguments": {**arguments, QUEUE_TYPE_ARGUMENT: "classic"}
        if arguments[QUEUE_TYPE_ARGUMENT] == UNDEFINED
        else arguments,
    }


def _without_undefined_default(vhost: Mapping[str, Any]) -> Mapping[str, Any]:
    if vhost.get("default_queue_type") == "":  # The embedded cluster's export of a vhost without a default.
        vhost = {name: value for name, value in vhost.items() if name != "default_queue_type"}
    metadata = dict(vhost.get("metadata") or {})
    if metadata.pop("default_queue_type", None) != UNDEFINED:
        return vhost
    return {**vhost, "metadata": metadata}


def _without_keys(unknown: Container[str], policy: Mapping[str, Any]) -> dict[str, Any]:
    if not isinstance(policy.get("definition"), Mapping):
        return {**policy, "definition": None}
    definition = {name: value for name, value in policy["definition"].items() if name not in unknown}
    return {**policy, "definition": definition}


def _with_type(row: Row, vhost_default: str | None) -> Row:
    if (
        CLASSIC_ONLY_ARGUMENTS & row.get("arguments", {}).keys()
        or not row.get("durable", True)
        or row.get("auto_delete")
    ):
        return with_default_type(row, "classic")
    return with_default_type(row, row.get("type") or vhost_default or "quorum")


def _with_supported_hash(row: Mapping[str, Any]) -> Mapping[str, Any]:
    is_supported = str(row.get("hashing_algorithm", HASHING_MODULE_PREFIX)).startswith(HASHING_MODULE_PREFIX)
    return (
        row
        if is_supported
        else {**row, "password_hash": "", "hashing_algorithm": f"{HASHING_MODULE_PREFIX}sha256"}
    )
