"""Checks the authority for an operation's effects when it starts and whenever it continues.

See docs/design/operations.md#effects.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from django.contrib.auth import get_user_model

from brokers.domain.effects import UNDECLARED, Authority, Effect, required_authority
from brokers.framework.operations import requirements_of
from brokers.framework.operations.base import PreconditionFailed, refuse_if
from brokers.framework.operations.parameters import Parameters
from brokers.framework.operations.risks import describe_effects, risk_refusal
from brokers.framework.operations.stored_plan import StoredPlan
from brokers.framework.permissions.authorization import AccessDenied, Principal, authorize
from brokers.models import Operation
from brokers.text.translatable import gettext as _
from brokers.text.translatable import join_texts

LEGACY_DELETIONS: Final = ("discard", "discard-delayed", "purge-many", "delete-queue-many")
"""The background operations of 1.0.0rc1 that delete messages. That release stores no effects."""


def authorize_effects(principal: Principal | None, effects: Sequence[Effect]) -> None:
    """Raise the error of ``Principal.step_up`` unless ``principal`` has the authority for ``effects``."""
    authority = required_authority(effects)
    if principal is None or authority is Authority.OPERATE:
        return
    if principal.step_up is None:
        raise AccessDenied(_("This operation requires re-authentication."))
    principal.step_up(authority)


def authorize_continuation(principal: Principal | None, operation: Operation) -> None:
    """Require the same authority as for starting ``operation``, which then continues on behalf of ``principal``."""
    authorize(principal, operation.cluster.slug, requirements_of(operation))
    authorize_effects(principal, effects_of(operation))
    operation.plan |= record_authorizer(principal)
    Operation.objects.filter(pk=operation.pk).update(plan=operation.plan)


def record_authorizer(principal: Principal | None) -> dict[str, Any]:
    """Return the entry of a stored plan that ``is_still_authorized`` checks."""
    return {"authorized_by": (principal.user.pk, principal.token_id) if principal else (None, None)}


def is_still_authorized(operation: Operation) -> bool:
    """Return False if the user who started or last resumed ``operation`` has lost a permission or the token."""
    user_id, token_id = StoredPlan.load(operation.plan).authorized_by or (operation.created_by_id, None)
    if user_id is None:
        return True
    token = {} if token_id is None else {"api_tokens": token_id, "api_tokens__revoked": None}
    if (user := get_user_model().objects.filter(pk=user_id, **token).first()) is None:
        return False
    try:
        authorize(Principal(user), operation.cluster.slug, requirements_of(operation))
    except AccessDenied:
        return False
    return True


def refuse_new_effects(operation: Operation, params: Parameters, effects: Sequence[Effect]) -> None:
    """Raise ``PreconditionFailed`` for a risk that was not accepted, or an effect that needs more authority."""
    refuse_if(risk_refusal(effects, params))
    confirmed = required_authority(effects_of(operation))
    if operation.created_by_id and (added := [effect for effect in effects if effect.authority > confirmed]):
        text = _("The operation now has effects that were not confirmed (%s). Start it again.")
        raise PreconditionFailed(text % join_texts("; ", describe_effects(added)))


def effects_of(operation: Operation) -> Sequence[Effect]:
    return [stored.to_effect() for stored in StoredPlan.load(operation.plan).effects or ()] or UNDECLARED


def confirmed_params(operation: Operation) -> dict[str, Any]:
    """Return the stored parameters. 1.0.0rc1 stores no IDs of risks, so its plan's texts identify the losses."""
    texts = [risk.text for risk in StoredPlan.load(operation.plan).risks]
    return {"confirmed_risks": [*texts, "reordering", "alteration", "duplication"], **operation.params}


def is_deletion(operation: Operation) -> bool:
    """Return whether the purpose of ``operation`` is to delete messages."""
    effects = StoredPlan.load(operation.plan).effects
    if effects is None:
        return operation.kind in LEGACY_DELETIONS
    purpose = effects[0].to_effect() if effects else UNDECLARED[0]
    return purpose.action == "delete" and purpose.kind in ("message", "queue", "cluster")
