"""Who is let into a broker: virtual hosts, users and what they may do. Passwords are never part of an operation."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, ClassVar, Final

from brokers import models
from brokers.adapters.administration import Permission, TopicPermission, User, VHost
from brokers.adapters.base import Cluster, NotFound
from brokers.operations.base import AccessKind, Impossible, Params, Plan, Report, refuse, taken
from brokers.operations.bulk import uncounted
from brokers.operations.close_connection import CLOSE_TIMEOUT_S, open_connections, unclosed
from brokers.operations.parameters import NUMBER, OBJECT, TEXT, TEXTS, TRUTH, optional, takes
from brokers.operations.readback import Settled, differences, format_value, still_exists
from brokers.shared.statistics import total
from brokers.shared.translatable import gettext as _
from brokers.shared.translatable import gettext_lazy, gettext_noop, ngettext

LIMITS: Final = ("max-connections", "max-queues")
USER_LIMITS: Final = ("max-connections", "max-channels")
MAX_USER_LIMIT: Final = 1_000_000
QUEUE_TYPES: Final = ("classic", "quorum", "stream")
VHOST_FIELDS: Final = ("description", "tags", "default_queue_type", "tracing")
PERMISSION_PATTERNS: Final = ("configure", "write", "read")
TOPIC_PATTERNS: Final = ("write", "read")


def vhost_of(cluster: Cluster, name: str) -> VHost | None:
    """The virtual host called ``name``, None when there is none."""
    return next((found for found in cluster.administration().vhosts() if found.name == name), None)


def _merge_limits(before: Mapping[str, int], changes: Mapping[str, int | None]) -> dict[str, int]:
    return {name: limit for name, limit in {**before, **changes}.items() if limit is not None}


def _vhost_changes(before: VHost, params: Params) -> dict[str, Any]:
    """Return the fields and limits that ``params`` change, by name."""
    given = {field: params[field] for field in VHOST_FIELDS if params.get(field) is not None}
    given |= params.get("limits") or {}
    current = {
        **{field: getattr(before, field) for field in VHOST_FIELDS},
        "tags": list(before.tags),
        **before.limits,
    }
    return {name: value for name, value in given.items() if value != current.get(name)}


class SetVHost(AccessKind):
    """Creates or updates a virtual host. Omitted fields and limits are kept; a limit of None is removed."""

    name: ClassVar[str] = "set-vhost"
    title = gettext_lazy("Set virtual host")
    parameters = takes(
        vhost=TEXT,
        description=optional(TEXT),
        tags=optional(TEXTS),
        default_queue_type={**optional(TEXT), "enum": [*QUEUE_TYPES, None]},
        limits=optional({**OBJECT, "additionalProperties": optional(NUMBER)}, {}),
        tracing=optional(TRUTH),
    )
    done_to = "{vhost}"

    def plan(self, row: models.Cluster, cluster: Cluster, params: Mapping[str, Any]) -> Plan:
        before = vhost_of(cluster, params["vhost"])
        lines = [
            _("The virtual host %s is made. Nobody may do anything in it yet.") % params["vhost"]
            if before is None
            else _("The virtual host %s is changed. What is in it stays.") % params["vhost"]
        ]
        changes = _vhost_changes(before or VHost(params["vhost"]), params)
        lines += [
            _("%s is removed.") % name
            if value is None
            else _("%(name)s is set to %(value)s.") % {"name": name, "value": format_value(value)}
            for name, value in changes.items()
        ]
        warnings = []
        if before is not None:
            lines.append(_("All other settings stay unchanged.") if changes else _("Nothing is changed."))
        if "default_queue_type" in changes:
            refuse(cluster.refusals.get("default_queue_type", ""))
            if before is not None and before.queues:
                warnings.append(
                    _(
                        "Existing queues keep their type. A client that declares one of them without x-queue-type "
                        "can be refused with 406 PRECONDITION_FAILED if its type differs from the new default."
                    )
                )
        for limit, used in (("max-connections", "connections"), ("max-queues", "queues")):
            most = changes.get(limit)
            if before is not None and most is not None and getattr(before, used) > most:
                warnings.append(
                    _(
                        "It has %(now)d already, more than %(limit)s = %(most)d: these stay, new ones are refused."
                    )
                    % {"now": getattr(before, used), "limit": limit, "most": most}
                )
        if changes.get("tracing"):
            warnings.append(
                _(
                    "Each message is copied to amq.rabbitmq.trace as it is published and delivered: that costs as"
                    " much again as the messages do. Switch it off when you have seen enough."
                )
            )
        return Plan(tuple(lines), tuple(warnings), {"exists": before is not None}, dict(params))

    def run(self, cluster: Cluster, params: Mapping[str, Any], report: Report) -> dict[str, Any]:
        administration, name = cluster.administration(), params["vhost"]
        before = vhost_of(cluster, name)
        current = before or VHost(name)
        changes = _vhost_changes(current, params)
        fields: dict[str, Any] = {field: changes.pop(field) for field in VHOST_FIELDS if field in changes}
        metadata = {field: value for field, value in fields.items() if field != "tracing"}
        if metadata or before is None:
            administration.set_vhost(name, **metadata)
        if changes:
            administration.set_limits(name, changes)
        if "tracing" in fields:
            administration.set_tracing(name, fields["tracing"])
        # The read-back also covers the fields that must not have changed. RabbitMQ fills in an unset queue type.
        kept: dict[str, Any] = {field: getattr(current, field) for field in (*VHOST_FIELDS, "is_protected")}
        if not current.default_queue_type:
            del kept["default_queue_type"]
        expected = {**kept, **fields, "limits": _merge_limits(current.limits, changes)}
        return {"vhost": name, "new": before is None, "settings": expected}

    def verify_result(self, cluster: Cluster, params: Params, result: Mapping[str, Any]) -> Iterable[str]:
        return differences(params["vhost"], vhost_of(cluster, params["vhost"]), result["settings"])

    def summary(self, result: Mapping[str, Any]) -> str:
        text = _("The virtual host %s is there.") if result["new"] else _("The virtual host %s was changed.")
        return text % str(result["vhost"])


class DeleteVHost(AccessKind):
    """Parameters: vhost."""

    name: ClassVar[str] = "delete-vhost"
    title = gettext_lazy("Delete virtual host")
    parameters = takes(vhost=TEXT)
    done_to = "{vhost}"

    def plan(self, row: models.Cluster, cluster: Cluster, params: Mapping[str, Any]) -> Plan:
        name = params["vhost"]
        found = vhost_of(cluster, name)
        if found is None:
            raise NotFound(_("There is no virtual host %s (any more).") % name)
        if found.is_protected:
            raise Impossible(
                _(
                    "The virtual host %(name)s is protected from deletion. To remove the protection, run on a "
                    "RabbitMQ node: rabbitmqctl disable_vhost_deletion_protection %(argument)s"
                )
                % {"name": name, "argument": shlex.quote(name)}
            )
        queues = [queue for queue in cluster.snapshot().queues if queue.vhost == name]
        messages = total(queue.messages for queue in queues)
        lines = (
            ngettext(
                "%(count)s queue is deleted, with all of its messages (%(messages)s now).",
                "%(count)s queues are deleted, with all of their messages (%(messages)s now).",
                len(queues),
            )
            % {
                "count": f"{len(queues):,}",
                "messages": _("unknown") if messages is None else f"{messages:,}",
            },
            _("Its exchanges, bindings, policies, permissions and limits go too."),
            ngettext(
                "%(count)s connection to it is closed.",
                "%(count)s connections to it are closed.",
                found.connections,
            )
            % {"count": f"{found.connections:,}"},
        )
        warnings = (
            _("Nothing of it comes back by itself. A backup, made before, can bring it back."),
            *uncounted(queues),
        )
        basis = {"queues": sorted([queue.name, queue.group] for queue in queues)}
        return Plan(lines, warnings, basis, dict(params))

    def run(self, cluster: Cluster, params: Mapping[str, Any], report: Report) -> dict[str, Any]:
        cluster.administration().delete_vhost(params["vhost"])
        return {"vhost": params["vhost"]}

    def verify_result(self, cluster: Cluster, params: Params, result: Mapping[str, Any]) -> Iterable[str]:
        return still_exists(params["vhost"], vhost_of(cluster, params["vhost"]))

    def summary(self, result: Mapping[str, Any]) -> str:
        return _("The virtual host %s was deleted.") % str(result["vhost"])


ADMINISTRATOR = "administrator"


def user_of(cluster: Cluster, name: str) -> User | None:
    """The broker's user called ``name``, None when there is none."""
    return next((found for found in cluster.administration().users() if found.name == name), None)


def existing(cluster: Cluster, name: str) -> User:
    """The user. Raises ``NotFound`` when there is none."""
    found = user_of(cluster, name)
    if found is None:
        raise NotFound(_("There is no user %s (any more).") % name)
    return found


class SetBrokerUser(AccessKind):
    """Creates (``new``) or updates a broker user. Omitted tags and an omitted password stay unchanged.

    The stored parameter ``password`` only records whether one is set; see ``with_secret``.
    """

    name: ClassVar[str] = "set-broker-user"
    title = gettext_lazy("Set broker user")
    parameters = takes(user=TEXT, tags=optional(TEXTS), new=optional(TRUTH, False), password=optional(TEXT))
    done_to = "{user}"
    secret_parameter = "password"  # noqa: S105  its name
    settle_timeout_s = CLOSE_TIMEOUT_S

    def plan(self, row: models.Cluster, cluster: Cluster, params: Mapping[str, Any]) -> Plan:
        before = user_of(cluster, params["user"])
        if params["new"] and before is not None:
            raise Impossible(_("There is a user %s already. Change that one instead.") % params["user"])
        if not params["new"] and before is None:
            raise NotFound(_("There is no user %s (any more).") % params["user"])
        if params.get("tags") is None:
            params = {**params, "tags": list(before.tags) if before else []}
        return Plan(
            tuple(_lines(before, params)),
            tuple(_warnings(before, params)),
            {"tags": None if before is None else list(before.tags)},
            dict(params),
        )

    def run(self, cluster: Cluster, params: Mapping[str, Any], report: Report) -> dict[str, Any]:
        administration, name = cluster.administration(), params["user"]
        password = taken() if params["password"] else None
        before = user_of(cluster, name)
        replaces_password = before is not None and password is not None
        old_hash = administration.password_hash(name) if replaces_password else None
        connections = _connection_ids(cluster, name) if replaces_password else []
        new = administration.set_user(name, password=password, tags=params["tags"])
        # The hash is compared here because it must not be stored with the result.
        has_old_password = replaces_password and administration.password_hash(name) == old_hash
        if has_old_password:
            connections = []
        for connection in connections:  # RabbitMQ keeps them open after a password change.
            _close(cluster, connection)
        return {
            "user": name,
            "new": new,
            "password": params["password"],
            "has_old_password": has_old_password,
            "connections": connections,
            "settings": {
                "tags": params["tags"],
                "has_password": password is not None or (before is not None and before.has_password),
                "limits": dict(before.limits) if before else {},
            },
        }

    def verify_result(self, cluster: Cluster, params: Params, result: Mapping[str, Any]) -> Iterable[str]:
        yield from differences(params["user"], user_of(cluster, params["user"]), result["settings"])
        if result["has_old_password"]:
            yield Settled(_("The user %s still has the old password.") % params["user"])
        yield from unclosed(cluster, params["user"], result["connections"])

    def summary(self, result: Mapping[str, Any]) -> str:
        if result["new"]:
            return _("The user %s is there.") % str(result["user"])
        if result["password"]:
            return _("The user %s was changed and has a new password.") % str(result["user"])
        return _("The user %s was changed.") % str(result["user"])


def _lines(before: User | None, params: Mapping[str, Any]) -> Iterator[str]:
    if before is None:
        yield (
            _("The user %s is made. It may do nothing until it is permitted to, host by host.")
            % params["user"]
        )
    tags = ", ".join(params["tags"]) or _("none")
    if before is None or set(before.tags) != set(params["tags"]):
        yield _("Its tags: %s.") % tags
    if before is not None and params["password"]:
        yield _("It gets the new password; the old one is of no use from now on.")
        yield ngettext(
            "%(count)s connection that is open ends; its program has to sign in with the new one.",
            "%(count)s connections that are open end; their programs have to sign in with the new one.",
            before.connections,
        ) % {"count": f"{before.connections:,}"}
    if before is not None and not params["password"] and set(before.tags) == set(params["tags"]):
        yield _("Nothing is changed.")


def _warnings(before: User | None, params: Mapping[str, Any]) -> Iterator[str]:
    had = before is not None and ADMINISTRATOR in before.tags
    if ADMINISTRATOR in params["tags"] and not had:
        yield _("As an administrator it may manage all of the broker.")
    if had and ADMINISTRATOR not in params["tags"]:
        yield _("It is no administrator any more.")


class SetUserLimits(AccessKind):
    """Parameters: user, limits (``max-connections`` and ``max-channels``; None removes one, omitted ones stay)."""

    name: ClassVar[str] = "set-user-limits"
    title = gettext_lazy("Set user limits")
    said = gettext_noop("The limits of user %(user)s were saved.")
    parameters = takes(
        user=TEXT,
        limits={
            **OBJECT,
            "properties": {
                limit: {"type": ["integer", "null"], "minimum": 0, "maximum": MAX_USER_LIMIT}
                for limit in USER_LIMITS
            },
            "additionalProperties": False,
        },
    )
    done_to = "{user}"

    def plan(self, row: models.Cluster, cluster: Cluster, params: Mapping[str, Any]) -> Plan:
        user = existing(cluster, params["user"])
        after = {**user.limits, **params["limits"]}
        labels, unlimited = (_("Max connections"), _("Max channels")), _("no limit")
        lines = tuple(
            f"{label}: {unlimited if after.get(limit) is None else format(after[limit], ',')}"
            for label, limit in zip(labels, USER_LIMITS, strict=True)
        )
        warnings = []
        if 0 in after.values():
            warnings.append(_("A limit of 0 refuses every new connection or channel of this user."))
        if after.get("max-connections") is not None and user.connections > after["max-connections"]:
            warnings.append(_("The user has more connections than the limit allows. They stay open."))
        return Plan(lines, tuple(warnings), {"before": dict(user.limits)}, dict(params))

    def run(self, cluster: Cluster, params: Mapping[str, Any], report: Report) -> dict[str, Any]:
        name, limits = params["user"], params["limits"]
        before = existing(cluster, name).limits
        changes = {limit: value for limit, value in limits.items() if value != before.get(limit)}
        if changes:
            cluster.administration().set_user_limits(name, changes)
        return {"user": name, "limits": _merge_limits(before, changes)}

    def verify_result(self, cluster: Cluster, params: Params, result: Mapping[str, Any]) -> Iterable[str]:
        return differences(params["user"], user_of(cluster, params["user"]), {"limits": result["limits"]})


class DeleteBrokerUser(AccessKind):
    """Parameters: user."""

    name: ClassVar[str] = "delete-broker-user"
    title = gettext_lazy("Delete broker user")
    parameters = takes(user=TEXT)
    done_to = "{user}"

    def plan(self, row: models.Cluster, cluster: Cluster, params: Mapping[str, Any]) -> Plan:
        found = existing(cluster, params["user"])
        lines = (
            _("The user %s is deleted, with all of its permissions.") % found.name,
            ngettext(
                "%(count)s connection of it is closed; its program can't sign in again.",
                "%(count)s connections of it are closed; their programs can't sign in again.",
                found.connections,
            )
            % {"count": f"{found.connections:,}"},
            _("Queues and messages stay."),
        )
        others = [user for user in cluster.administration().users() if user.name != found.name]
        warnings = (
            ()
            if any(ADMINISTRATOR in user.tags for user in others)
            else (_("No other user of the broker is an administrator."),)
        )
        return Plan(lines, warnings, {"user": found.name, "tags": list(found.tags)}, dict(params))

    def run(self, cluster: Cluster, params: Mapping[str, Any], report: Report) -> dict[str, Any]:
        cluster.administration().delete_user(params["user"])
        return {"user": params["user"]}

    def verify_result(self, cluster: Cluster, params: Params, result: Mapping[str, Any]) -> Iterable[str]:
        return still_exists(params["user"], user_of(cluster, params["user"]))

    def summary(self, result: Mapping[str, Any]) -> str:
        return _("The user %s was deleted.") % str(result["user"])


class DisableBrokerUser(AccessKind):
    """Parameters: user."""

    name: ClassVar[str] = "disable-broker-user"
    title = gettext_lazy("Disable broker user")
    settle_timeout_s = CLOSE_TIMEOUT_S
    parameters = takes(user=TEXT)
    done_to = "{user}"

    def plan(self, row: models.Cluster, cluster: Cluster, params: Mapping[str, Any]) -> Plan:
        user = existing(cluster, params["user"])
        if not user.has_password:
            raise Impossible(_("The user %s has no password: nobody can sign in as it.") % user.name)
        lines = (
            _("The user %s loses its password: no program can sign in by it until it gets a new one.")
            % user.name,
            ngettext(
                "%(count)s connection of it is closed.",
                "%(count)s connections of it are closed.",
                user.connections,
            )
            % {"count": f"{user.connections:,}"},
            _("Its permissions and tags stay, for when it is let in again."),
            _(
                "A program with a certificate in its name still gets in; take its permissions to keep that out."
            ),
        )
        others = (other for other in cluster.administration().users() if other.name != user.name)
        alone = ADMINISTRATOR in user.tags and not any(
            ADMINISTRATOR in other.tags and other.has_password for other in others
        )
        warnings = (_("No other user of the broker is an administrator."),) if alone else ()
        return Plan(lines, warnings, {"user": user.name}, dict(params))

    def run(self, cluster: Cluster, params: Mapping[str, Any], report: Report) -> dict[str, Any]:
        before, connections = existing(cluster, params["user"]), _connection_ids(cluster, params["user"])
        cluster.administration().clear_password(before.name)
        expected = {"has_password": False, "tags": list(before.tags), "limits": dict(before.limits)}
        return {"user": before.name, "connections": connections, "settings": expected}

    def verify_result(self, cluster: Cluster, params: Params, result: Mapping[str, Any]) -> Iterable[str]:
        yield from differences(params["user"], user_of(cluster, params["user"]), result["settings"])
        yield from unclosed(cluster, params["user"], result["connections"])

    def summary(self, result: Mapping[str, Any]) -> str:
        return _("The user %s can't sign in any more.") % str(result["user"])


class SignOutBrokerUser(AccessKind):
    """Parameters: user."""

    name: ClassVar[str] = "sign-out-broker-user"
    title = gettext_lazy("Sign out broker user")
    parameters = takes(user=TEXT)
    done_to = "{user}"
    needs = "close_connection"
    settle_timeout_s = CLOSE_TIMEOUT_S

    def plan(self, row: models.Cluster, cluster: Cluster, params: Mapping[str, Any]) -> Plan:
        user = existing(cluster, params["user"])
        if not user.connections:
            raise Impossible(_("The user %s has no connection.") % user.name)
        lines = (
            ngettext(
                "%(count)s connection of the user %(user)s is closed.",
                "%(count)s connections of the user %(user)s are closed.",
                user.connections,
            )
            % {"count": f"{user.connections:,}", "user": user.name},
            _("What their consumers hold goes back to the queues, and is delivered again."),
        )
        warnings = (_("Most programs connect again at once. Disable the user to keep them out."),)
        return Plan(lines, warnings, {"user": user.name}, dict(params))

    def run(self, cluster: Cluster, params: Mapping[str, Any], report: Report) -> dict[str, Any]:
        connections = _connection_ids(cluster, params["user"])
        closed = 0
        for number, connection in enumerate(connections):
            report(100 * number // len(connections), _("closing connections of %s") % params["user"])
            closed += _close(cluster, connection)
        return {"user": params["user"], "closed": closed, "connections": connections}

    def verify_result(self, cluster: Cluster, params: Params, result: Mapping[str, Any]) -> Iterable[str]:
        return unclosed(cluster, params["user"], result["connections"])

    def has_partial_success(self, params: Params, result: Mapping[str, Any], problems: Sequence[str]) -> bool:
        return len(problems) < len(result["connections"])

    def summary(self, result: Mapping[str, Any]) -> str:
        return ngettext(
            "%(count)s connection of the user %(user)s was closed.",
            "%(count)s connections of the user %(user)s were closed.",
            result["closed"],
        ) % {"count": f"{result['closed']:,}", "user": result["user"]}


def _connection_ids(cluster: Cluster, user: str) -> list[str]:
    return [connection.id for connection in open_connections(cluster, user)]


def _close(cluster: Cluster, connection: str) -> bool:
    """Close a connection, and return False if it has already ended."""
    try:
        cluster.clients().close(connection, _("closed by an operator"))
    except NotFound:
        return False
    return True


EVERYTHING = ".*"


def _check(cluster: Cluster, params: Mapping[str, Any]) -> None:
    existing(cluster, params["user"])
    if vhost_of(cluster, params["vhost"]) is None:
        raise NotFound(_("There is no virtual host %s (any more).") % params["vhost"])


def _in_words(pattern: str) -> str:
    if not pattern:
        return _("nothing")
    return _("everything") if pattern == EVERYTHING else _("names that fit %s") % pattern


def _patterns(found: Permission | TopicPermission | None, names: Iterable[str]) -> list[str] | None:
    return None if found is None else [getattr(found, name) for name in names]


def _with_omitted_patterns(
    params: Params, before: Permission | TopicPermission | None, names: Sequence[str]
) -> dict[str, Any]:
    """Fill in the patterns that ``params`` omit from the existing permission."""
    omitted = [name for name in names if params.get(name) is None]
    if omitted and before is None:
        raise Impossible(_("A new permission needs all of its patterns. Specify: %s.") % ", ".join(omitted))
    return {**params, **{name: getattr(before, name) for name in omitted}}


def _permission(cluster: Cluster, params: Params) -> Permission | None:
    return next(iter(cluster.administration().permissions(user=params["user"], vhost=params["vhost"])), None)


class SetPermission(AccessKind):
    """Parameters: user, vhost, and the patterns configure, write and read. Omitted patterns stay unchanged."""

    name: ClassVar[str] = "set-permission"
    title = gettext_lazy("Set permission")
    said = gettext_noop("What %(user)s may do in %(vhost)s is set.")
    parameters = takes(user=TEXT, vhost=TEXT, **dict.fromkeys(PERMISSION_PATTERNS, optional(TEXT)))
    done_to = "{user} in {vhost}"

    def plan(self, row: models.Cluster, cluster: Cluster, params: Mapping[str, Any]) -> Plan:
        _check(cluster, params)
        before = _permission(cluster, params)
        params = _with_omitted_patterns(params, before, PERMISSION_PATTERNS)
        lines = [
            _("%(user)s may connect to the virtual host %(vhost)s.") % params,
            _("It may declare and delete: %s.") % _in_words(params["configure"]),
            _("It may publish and bind queues to: %s.") % _in_words(params["write"]),
            _("It may consume and bind from: %s.") % _in_words(params["read"]),
        ]
        if before is not None:
            lines.append(
                _("This replaces: configure “%(configure)s”, write “%(write)s”, read “%(read)s”.")
                % {"configure": before.configure, "write": before.write, "read": before.read}
            )
        basis = {"before": _patterns(before, PERMISSION_PATTERNS)}
        return Plan(tuple(lines), (), basis, dict(params))

    def run(self, cluster: Cluster, params: Mapping[str, Any], report: Report) -> dict[str, Any]:
        cluster.administration().set_permission(Permission(**params))
        return {"user": params["user"], "vhost": params["vhost"]}

    def verify_result(self, cluster: Cluster, params: Params, result: Mapping[str, Any]) -> Iterable[str]:
        return differences(self.target(params), _permission(cluster, params), params)


class ClearPermission(AccessKind):
    """Parameters: user, vhost."""

    name: ClassVar[str] = "clear-permission"
    title = gettext_lazy("Clear permission")
    said = gettext_noop("%(user)s may do nothing in %(vhost)s any more.")
    parameters = takes(user=TEXT, vhost=TEXT)
    done_to = "{user} in {vhost}"

    def plan(self, row: models.Cluster, cluster: Cluster, params: Mapping[str, Any]) -> Plan:
        _check(cluster, params)
        found = cluster.administration().permissions(user=params["user"], vhost=params["vhost"])
        if not found:
            raise NotFound(_("%(user)s may do nothing in %(vhost)s (any more).") % params)
        return Plan(
            (_("%(user)s can't connect to the virtual host %(vhost)s any more.") % params,),
            (_("Programs that sign in as it are refused there."),),
            {"before": _patterns(found[0], PERMISSION_PATTERNS)},
            dict(params),
        )

    def run(self, cluster: Cluster, params: Mapping[str, Any], report: Report) -> dict[str, Any]:
        cluster.administration().clear_permission(params["user"], params["vhost"])
        return {"user": params["user"], "vhost": params["vhost"]}

    def verify_result(self, cluster: Cluster, params: Params, result: Mapping[str, Any]) -> Iterable[str]:
        return still_exists(self.target(params), _permission(cluster, params))


class SetTopicPermission(AccessKind):
    """Parameters: user, vhost, exchange, and the patterns write and read. Omitted patterns stay unchanged."""

    name: ClassVar[str] = "set-topic-permission"
    title = gettext_lazy("Set topic permission")
    said = gettext_noop("%(user)s is limited at the exchange %(exchange)s in %(vhost)s.")
    parameters = takes(user=TEXT, vhost=TEXT, exchange=TEXT, **dict.fromkeys(TOPIC_PATTERNS, optional(TEXT)))
    done_to = "{user} at {exchange} in {vhost}"

    def plan(self, row: models.Cluster, cluster: Cluster, params: Mapping[str, Any]) -> Plan:
        _check(cluster, params)
        before = _topic(cluster, params)
        params = _with_omitted_patterns(params, before, TOPIC_PATTERNS)
        lines = (
            _("At the topic exchange %(exchange)s in %(vhost)s, %(user)s is limited.") % params,
            _("It may publish with routing keys: %s.") % _in_words(params["write"]),
            _("It may bind with routing keys: %s.") % _in_words(params["read"]),
        )
        basis = {"before": _patterns(before, TOPIC_PATTERNS)}
        return Plan(lines, (), basis, dict(params))

    def run(self, cluster: Cluster, params: Mapping[str, Any], report: Report) -> dict[str, Any]:
        cluster.administration().set_topic_permission(TopicPermission(**params))
        return {name: params[name] for name in ("user", "vhost", "exchange")}

    def verify_result(self, cluster: Cluster, params: Params, result: Mapping[str, Any]) -> Iterable[str]:
        return differences(self.target(params), _topic(cluster, params), params)


class ClearTopicPermission(AccessKind):
    """Parameters: user, vhost, exchange."""

    name: ClassVar[str] = "clear-topic-permission"
    title = gettext_lazy("Clear topic permission")
    said = gettext_noop("%(user)s is not limited at the exchange %(exchange)s any more.")
    parameters = takes(user=TEXT, vhost=TEXT, exchange=TEXT)
    done_to = "{user} at {exchange} in {vhost}"

    def plan(self, row: models.Cluster, cluster: Cluster, params: Mapping[str, Any]) -> Plan:
        _check(cluster, params)
        before = _topic(cluster, params)
        if before is None:
            raise NotFound(_("%(user)s is not limited at the exchange %(exchange)s (any more).") % params)
        lines = (
            _("At the exchange %(exchange)s in %(vhost)s, %(user)s may use any routing key again.") % params,
        )
        return Plan(lines, (), {"before": _patterns(before, TOPIC_PATTERNS)}, dict(params))

    def run(self, cluster: Cluster, params: Mapping[str, Any], report: Report) -> dict[str, Any]:
        cluster.administration().clear_topic_permission(params["user"], params["vhost"], params["exchange"])
        return {name: params[name] for name in ("user", "vhost", "exchange")}

    def verify_result(self, cluster: Cluster, params: Params, result: Mapping[str, Any]) -> Iterable[str]:
        return still_exists(self.target(params), _topic(cluster, params))


def _topic(cluster: Cluster, params: Mapping[str, Any]) -> TopicPermission | None:
    found = cluster.administration().topic_permissions(user=params["user"], vhost=params["vhost"])
    return next((row for row in found if row.exchange == params["exchange"]), None)
