"""Signal receivers that write audit events for operations, alerts, sign-ins, users, permissions and tokens."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from allauth.mfa import signals as mfa
from django.contrib.auth import get_user_model
from django.contrib.auth.models import Group
from django.contrib.auth.signals import user_logged_in, user_logged_out
from django.db.models.signals import m2m_changed, post_delete, post_init, post_save
from django.http import HttpRequest

from brokers.framework.db.encrypted_fields import mask_secrets
from brokers.models import Cluster, MaskingRule, Operation, RoleLimit
from brokers.signals import action_performed, operation_state_changed
from monitoring.models import AllowedAddress
from mqconsole.accounts.client_ip import client_address
from mqconsole.accounts.models import ApiToken
from mqconsole.accounts.reauthentication import reauthenticated
from mqconsole.accounts.throttle import MAX_AUDITED_FAILURES, attempt_failed, failures_suppressed
from mqconsole.audit.chain import OPERATION_STATE_PREFIX, append, audited_fields
from mqconsole.audit.context import Actor, current_actor
from mqconsole.audit.models import Event

AUDITED_USER_FIELDS: Final = ("username", "first_name", "last_name", "email", "is_active", "is_superuser")
"""User fields whose old and new values are audited. Changes of secret fields are audited without values."""
SECRET_USER_FIELDS: Final = ("password", "session_salt")


def connect() -> None:
    """Connect the receivers (once, when the app is ready)."""
    user = get_user_model()
    operation_state_changed.connect(_on_operations_changed, dispatch_uid="audit.operations")
    action_performed.connect(_on_action, dispatch_uid="audit.action_performed")
    user_logged_in.connect(_on_signed_in, dispatch_uid="audit.in")
    user_logged_out.connect(_on_signed_out, dispatch_uid="audit.out")
    attempt_failed.connect(_on_attempt_failed, dispatch_uid="audit.failed")
    failures_suppressed.connect(_on_failures_suppressed, dispatch_uid="audit.suppressed")
    reauthenticated.connect(_on_reauthenticated, dispatch_uid="audit.reauthenticated")
    post_init.connect(_remember_initial_values, sender=user, dispatch_uid="audit.remember")
    for model in (user, Group, RoleLimit, ApiToken, Cluster, MaskingRule, AllowedAddress):
        post_save.connect(_on_saved, sender=model, dispatch_uid=f"audit.saved.{model.__name__}")
        post_delete.connect(_on_deleted, sender=model, dispatch_uid=f"audit.deleted.{model.__name__}")
    for through, name in (
        (user.groups.through, "roles"),
        (user.user_permissions.through, "permissions"),
        (Group.permissions.through, "permissions"),
    ):
        m2m_changed.connect(
            _on_permissions_changed, sender=through, dispatch_uid=f"audit.{through.__name__}.{name}"
        )
    for signal, verb in (
        (mfa.authenticator_added, "added"),
        (mfa.authenticator_removed, "removed"),
        (mfa.authenticator_reset, "renewed"),
    ):
        signal.connect(_FACTOR_RECEIVERS[verb], dispatch_uid=f"audit.mfa.{verb}")


def _on_operations_changed(sender: object, pks: Iterable[int], **kwargs: Any) -> None:
    for row in Operation.objects.filter(pk__in=pks).select_related("created_by", "cluster").order_by("pk"):
        kind = f"{OPERATION_STATE_PREFIX}{row.state}"
        last = (
            Event.objects.filter(operation=row.pk, kind__startswith=OPERATION_STATE_PREFIX)
            .order_by("-seq")
            .first()
        )
        if last is not None and last.kind == kind:
            continue
        by = _request_actor_or_user(row.created_by)
        subject = f"{row.kind}: {row.target}"
        append(kind, subject, by=by, cluster=row.cluster.slug, operation=row.pk, details=audited_fields(row))


def _request_actor_or_user(user: Any) -> Actor:
    """Return the actor of the current HTTP request, or ``user`` if there is none."""
    current = current_actor()
    if current.name or user is None:
        return current
    return Actor(user.get_username(), current.token, current.address)


def _on_action(
    sender: object,
    kind: str,
    subject: str,
    cluster: str = "",
    operation: int | None = None,
    details: Mapping[str, Any] | None = None,
    user: Any = None,
    **kwargs: Any,
) -> None:
    append(
        kind, subject, by=_request_actor_or_user(user), cluster=cluster, operation=operation, details=details
    )


def _request_actor(request: HttpRequest | None, name: str) -> Actor:
    return Actor(name, "", client_address(request) if request is not None else "")


def _on_signed_in(sender: object, request: HttpRequest, user: Any, **kwargs: Any) -> None:
    append("users.signed-in", user.get_username(), by=_request_actor(request, user.get_username()))


def _on_signed_out(sender: object, request: HttpRequest, user: Any, **kwargs: Any) -> None:
    if user is not None:
        append("users.signed-out", user.get_username(), by=_request_actor(request, user.get_username()))


def _on_attempt_failed(
    sender: object, request: HttpRequest | None, username: str, is_locked: bool, **kwargs: Any
) -> None:
    append("users.sign-in-failed", username[:150], by=_request_actor(request, ""))
    if is_locked:
        append("users.locked-out", username[:150], by=_request_actor(request, ""))


def _on_failures_suppressed(sender: object, **kwargs: Any) -> None:
    append("users.sign-in-flood", by=Actor(), details={"failures": f"more than {MAX_AUDITED_FAILURES}"})


def _on_reauthenticated(sender: object, request: HttpRequest, **kwargs: Any) -> None:
    append("users.reauthenticated", request.user.get_username())


def _remember_initial_values(sender: object, instance: Any, **kwargs: Any) -> None:
    # Read only loaded fields: accessing a deferred field here would recurse without end.
    loaded = instance.__dict__
    instance.audited = {
        name: loaded[name] for name in (*AUDITED_USER_FIELDS, *SECRET_USER_FIELDS) if name in loaded
    }


def _on_saved(sender: type[Any], instance: Any, created: bool, raw: bool = False, **kwargs: Any) -> None:
    if raw:
        return
    changes = _changes(instance, created)
    if created or changes:
        verb = "added" if created else "changed"
        append(
            f"{_event_prefix(sender)}.{verb}", str(_name(instance)), cluster=_slug(instance), details=changes
        )


def _on_deleted(sender: type[Any], instance: Any, **kwargs: Any) -> None:
    append(f"{_event_prefix(sender)}.deleted", str(_name(instance)), cluster=_slug(instance))


def _changes(instance: Any, created: bool) -> dict[str, Any]:
    if isinstance(instance, ApiToken):
        state = {"owner": instance.owner.get_username(), "scope": instance.scope, "expires": instance.expires}
        return state if created else {"revoked": True} if instance.revoked is not None else {}
    if isinstance(instance, Cluster):
        settings = mask_secrets(instance.settings)
        return {"name": instance.name, "color": instance.color, "kind": instance.kind, "settings": settings}
    if not hasattr(instance, "audited"):
        return {"name": str(instance)}
    before = instance.audited
    current = instance.__dict__
    _remember_initial_values(None, instance)
    if created:
        return {name: current[name] for name in AUDITED_USER_FIELDS if current.get(name)}
    changes: dict[str, Any] = {
        name: [before[name], current[name]]
        for name in AUDITED_USER_FIELDS
        if name in before and before[name] != current.get(name)
    }
    if before.get("password", current.get("password")) != current.get("password"):
        changes["password"] = "changed"  # noqa: S105  a marker, not a password
    if before.get("session_salt", current.get("session_salt")) != current.get("session_salt"):
        changes["sessions"] = "ended"
    return changes


def _on_permissions_changed(
    sender: type[Any], instance: Any, action: str, pk_set: set[int] | None, **kwargs: Any
) -> None:
    verb = {"post_add": "granted", "post_remove": "revoked", "post_clear": "revoked"}.get(action)
    if verb is None or (action != "post_clear" and not pk_set):
        return
    model = kwargs["model"]
    names = [str(related) for related in model.objects.filter(pk__in=pk_set or ())] or ["all"]
    append(
        f"{_event_prefix(type(instance))}.permissions-{verb}",
        str(_name(instance)),
        details={"permissions": sorted(names)},
    )


def _factor_receiver(verb: str) -> Any:
    def receive(sender: object, request: HttpRequest, user: Any, authenticator: Any, **kwargs: Any) -> None:
        append(f"users.factor-{verb}", user.get_username(), details={"type": str(authenticator.type)})

    return receive


_FACTOR_RECEIVERS: Final = {verb: _factor_receiver(verb) for verb in ("added", "removed", "renewed")}


def _event_prefix(model: type[Any]) -> str:
    return {
        "User": "users",
        "Group": "roles",
        "RoleLimit": "roles.limit",
        "ApiToken": "tokens",
        "Cluster": "clusters",
        "MaskingRule": "masking",
        "AllowedAddress": "addresses",
    }[model.__name__]


def _name(instance: Any) -> str:
    return instance.get_username() if hasattr(instance, "get_username") else str(instance)


def _slug(instance: Any) -> str:
    return instance.slug if isinstance(instance, Cluster) else ""
