"""Endpoints that list, preview, start and control operations."""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, Any, Final, Literal, Self

from django.http import Http404
from ninja import Header, Query, Router, Status
from pydantic import BaseModel, Field, create_model, model_validator

from brokers.domain.counts import Accuracy
from brokers.domain.effects import Action, Kind
from brokers.domain.errors import RequestRejected
from brokers.framework.message_audit import record_message_access
from brokers.framework.operations import (
    OPERATION_TYPES,
    guard,
    is_controllable,
    original_messages,
    quoted_queue,
    requirements_of,
    runner,
    visible_operations,
    worker,
)
from brokers.framework.operations.base import OperationType, Plan
from brokers.framework.operations.filters import filter_lines
from brokers.framework.operations.parameters import Parameters, RiskType, parse_parameters
from brokers.framework.operations.risks import describe_effects
from brokers.framework.operations.stored_plan import StoredPlan
from brokers.framework.ui.operation_dialog import MAX_RATE_PER_S, MAX_REASON_LENGTH
from brokers.models import Cluster, Operation
from mqconsole.accounts.models import ApiToken
from mqconsole.api.base import (
    DEFAULT_PAGE_SIZE,
    ApiError,
    ApiRequest,
    BearerToken,
    BeforeId,
    PageSize,
    RequestSchema,
    ResponseSchema,
)

MAX_IDEMPOTENCY_KEY_LENGTH: Final = 64
PUBLIC_OPERATIONS: Final = {name: kind for name, kind in OPERATION_TYPES.items() if kind.public}
"""The operation types that the API offers, by name."""
EXAMPLE_REQUEST: Final = {"type": "failover", "params": {"vhost": "/", "name": "orders"}, "dry_run": True}
READ_OPERATIONS: Final = BearerToken(ApiToken.Scope.READ, per_queue=True)
RUN_OPERATIONS: Final = BearerToken(ApiToken.Scope.OPERATE, per_queue=True)

router: Final = Router(tags=["Operations"])


class OperationOptions(RequestSchema):
    """The request fields that are the same for all operation types."""

    reason: str | None = Field(
        default=None, max_length=MAX_REASON_LENGTH, description="Reason to record in the audit log."
    )
    rate: int | None = Field(
        default=None, ge=1, le=MAX_RATE_PER_S, description="Max units (usually messages) per second."
    )
    dry_run: bool | None = Field(default=False, description="Return the plan without running it.")


class OperationRequest(OperationOptions):
    """A request to start an operation. ``params`` is validated after the idempotency key has been looked up."""

    type: str
    params: dict[str, Any] | None = None


class ControlRequest(RequestSchema):
    action: Literal["pause", "resume", "cancel", "set-rate"]
    rate: int | None = Field(
        default=None,
        ge=0,
        le=MAX_RATE_PER_S,
        description="Required for `set-rate`: max units per second, or 0 to remove the limit.",
    )

    @model_validator(mode="after")
    def _require_rate(self) -> Self:
        if self.action == "set-rate" and self.rate is None:
            raise ValueError("the action 'set-rate' requires 'rate'")
        return self


class OperationFilter(BaseModel):
    type: str = Field(default="", description="Only operations of this type.")
    state: str = Field(default="", description="Only operations in this state.")
    before: BeforeId = None
    limit: PageSize = DEFAULT_PAGE_SIZE


class RiskDetail(ResponseSchema):
    type: RiskType
    text: str


class EffectDetail(ResponseSchema):
    action: Action
    kind: Kind
    subject: dict[str, str | None] = Field(description="The `vhost` and the `name`. Null stands for any.")
    count: int | None
    accuracy: Accuracy
    cause: str = Field(description="The cause of a side effect, which is also listed in `risks`.")


class PlanDetail(ResponseSchema):
    effects: list[EffectDetail] = Field(description="The effects determine the required token scope.")
    lines: list[str] = Field(description="The changes that the operation makes.")
    warnings: list[str]
    risks: list[RiskDetail] = Field(
        description="The plan is rejected unless the parameter `accept_risks` lists the type of each risk."
    )
    rejection_reason: str = Field(description="The reason why the operation cannot run. Empty if it can.")


class DryRunResult(ResponseSchema):
    plan: PlanDetail


class OperationDetail(ResponseSchema):
    id: int
    type: str
    target: str
    state: str = Field(description=f"One of: {', '.join(Operation.State.values)}.")
    progress: int = Field(description="Percent complete.")
    step: str = Field(description="The current step, or the summary of a finished operation.")
    plan: PlanDetail
    result: dict[str, Any] = Field(
        description="If the verification failed, `problems` lists every discrepancy."
    )
    error: str
    reason: str
    created_by: str | None
    created: datetime
    started: datetime | None
    finished: datetime | None


class OperationList(ResponseSchema):
    operations: list[OperationDetail]


class OperationTypeDetail(ResponseSchema):
    type: str
    title: str
    params: dict[str, Any] = Field(description="JSON Schema of the parameters.")


class OperationTypeList(ResponseSchema):
    operation_types: list[OperationTypeDetail]


def documented_request_models() -> dict[str, type[BaseModel]]:
    """Return a model of the complete request for each operation type, for the OpenAPI document."""
    models: dict[str, type[BaseModel]] = {}
    for name, kind in PUBLIC_OPERATIONS.items():
        has_required_params = any(
            field.is_required() for field in kind.parameter_model.public_fields().values()
        )
        type_tag: Any = Literal[name]  # mypy cannot express a type that is built at run time.
        models[name] = create_model(
            f"{name.title().replace('-', '')}Request",
            __base__=OperationOptions,
            __doc__=str(kind.title),
            type=(type_tag, ...),
            params=(kind.parameter_model, ... if has_required_params else Field(default_factory=dict)),
        )
    return models


@router.get("/operation-types", auth=BearerToken(ApiToken.Scope.READ), response=OperationTypeList)
def list_operation_types(request: ApiRequest) -> OperationTypeList:
    """List the operation types and their parameters."""
    return OperationTypeList(
        operation_types=[
            OperationTypeDetail(
                type=name, title=str(kind.title), params=kind.parameter_model.model_json_schema()
            )
            for name, kind in PUBLIC_OPERATIONS.items()
        ]
    )


@router.get("/clusters/{slug:cluster}/operations", auth=READ_OPERATIONS, response=OperationList)
def list_operations(request: ApiRequest, cluster: str, filters: Query[OperationFilter]) -> OperationList:
    """List operations, newest first."""
    operations = visible_operations(request.auth.cluster).select_related("created_by")
    if filters.type:
        operations = operations.filter(kind__in=Operation.kinds_of(filters.type))
    if filters.state:
        operations = operations.filter(state=filters.state)
    if filters.before is not None:
        operations = operations.filter(pk__lt=filters.before)
    page = operations.order_by("-pk")[: filters.limit]
    return OperationList(operations=[_operation_detail(operation) for operation in page])


@router.post(
    "/clusters/{slug:cluster}/operations",
    auth=RUN_OPERATIONS,
    response={200: OperationDetail | DryRunResult, 201: OperationDetail},
    openapi_extra={"requestBody": {"content": {"application/json": {"example": EXAMPLE_REQUEST}}}},
)
def start_operation(
    request: ApiRequest,
    cluster: str,
    body: OperationRequest,
    idempotency_key: Annotated[
        str,
        Header(
            alias="Idempotency-Key",
            max_length=MAX_IDEMPOTENCY_KEY_LENGTH,
            description="A unique value that makes it safe to retry the request.",
        ),
    ] = "",
) -> Status[OperationDetail] | Status[DryRunResult]:
    """Start an operation (201), or return its plan if `dry_run` is set (200). Requires the `operate` scope.

    A short operation has finished when the response arrives. A dry run needs the same permissions as the operation.

    A plan that can delete, drop or alter anything, or that changes broker access, retention or backups, requires
    the `admin` scope and a recent call to `/reauthenticate`.

    A repeated request with the same `Idempotency-Key` starts nothing and returns the first operation (200).
    Reusing a key for another operation type or cluster returns 422.
    """
    token = request.auth.token
    target_cluster = request.auth.cluster
    kind = PUBLIC_OPERATIONS.get(body.type)
    if kind is None:
        raise _invalid(f"type: Unknown operation type {body.type!r:.40}. See /api/v1/operation-types.")
    try:
        previous = (
            None
            if body.dry_run
            else runner.find_by_idempotency_key(kind, target_cluster, token.owner, idempotency_key)
        )
    except runner.IdempotencyKeyReused as error:
        raise ApiError(422, "idempotency-key-reused", str(error)) from error
    if previous is not None:
        return Status(200, _operation_detail(previous))
    try:
        params = parse_parameters(kind, body.params or {})
    except ValueError as error:
        raise _invalid(str(error)) from None
    plan = _plan(kind, target_cluster, params)
    if body.dry_run:
        return Status(200, DryRunResult(plan=_plan_detail(plan.to_stored(), with_content=True)))
    if plan.risks or not plan.refusal:  # Do not ask for an acceptance that this token cannot give.
        try:
            guard.authorize_effects(target_cluster.principal, plan.effects)
        except ApiError as error:
            effects = "; ".join(describe_effects(plan.effects))
            rules = [effect.text for effect in plan.effects if effect.text and not effect.cause]
            raise ApiError(
                error.status, error.code, " ".join([str(error), *rules, effects]).strip()
            ) from error
    if plan.refusal:
        raise ApiError(409, "rejected", plan.refusal)
    try:
        operation = runner.start(
            kind,
            target_cluster,
            plan,
            created_by=token.owner,
            reason=body.reason or "",
            rate=body.rate,
            request=idempotency_key,
        )
    except RequestRejected as error:
        code = "already-running" if isinstance(error, runner.AlreadyInProgress) else "rejected"
        raise ApiError(409, code, str(error)) from error
    operation.refresh_from_db()
    return Status(201, _operation_detail(operation))


@router.get("/clusters/{slug:cluster}/operations/{int:pk}", auth=READ_OPERATIONS, response=OperationDetail)
def get_operation(request: ApiRequest, cluster: str, pk: int) -> OperationDetail:
    """Return the state, progress and result of an operation."""
    operation = _get_operation_or_404(request.auth.cluster, pk)
    detail = _operation_detail(operation)
    if queue := quoted_queue(request.auth.cluster, operation):
        record_message_access(request.auth.cluster, "viewed", queue)
        if originals := original_messages(request.auth.cluster, operation):
            detail.result["originals"] = originals
        detail.plan = _plan_detail(
            StoredPlan.load(operation.plan),
            with_content=request.auth.cluster.masking.was_applied_to(operation),
        )
    return detail


@router.post(
    "/clusters/{slug:cluster}/operations/{int:pk}/control", auth=RUN_OPERATIONS, response=OperationDetail
)
def control_operation(request: ApiRequest, cluster: str, pk: int, body: ControlRequest) -> OperationDetail:
    """Pause, resume or cancel a background operation, or change its rate limit. Requires the `operate` scope.

    `resume` and `set-rate` require the same scope and re-authentication as starting the operation.
    """
    operation = _get_operation_or_404(request.auth.cluster, pk)
    request.auth.cluster.authorize(requirements_of(operation))
    if not is_controllable(operation):
        raise ApiError(
            409, "not-controllable", "The operation has finished or does not run in the background."
        )
    match body.action:
        case "pause":
            worker.pause(operation)
        case "resume":
            worker.resume(operation)
        case "cancel":
            worker.cancel(operation)
        case "set-rate":
            worker.set_rate(operation, body.rate or None)
    operation.refresh_from_db()
    return _operation_detail(operation)


def _invalid(message: str) -> ApiError:
    return ApiError(422, "validation-error", message)


def _plan(kind: OperationType[Any, Any], cluster: Cluster, params: Parameters) -> Plan:
    try:
        return kind.plan(cluster, cluster.adapter(), params)
    except (KeyError, ValueError, TypeError, OverflowError) as error:
        raise _invalid(f"params: Invalid parameters: {error!s:.200}") from error


def _get_operation_or_404(cluster: Cluster, pk: int) -> Operation:
    operation = visible_operations(cluster).select_related("created_by").filter(pk=pk).first()
    if operation is None:
        raise Http404(f"Operation {pk} does not exist.")
    return operation


def _plan_detail(plan: StoredPlan, *, with_content: bool = False) -> PlanDetail:
    return PlanDetail(
        lines=[*filter_lines(plan.filters, with_content=with_content), *plan.lines],
        warnings=plan.warnings,
        effects=[EffectDetail.model_validate(effect.as_json()) for effect in plan.effects or ()],
        risks=[RiskDetail(type=risk.type, text=risk.text) for risk in plan.risks],
        rejection_reason=plan.refusal,
    )


def _operation_detail(operation: Operation) -> OperationDetail:
    return OperationDetail.from_row(
        operation,
        type=operation.type_name,
        plan=_plan_detail(StoredPlan.load(operation.plan)),
        # "originals" holds message content, which needs its own permission check and audit event.
        result={name: value for name, value in operation.result.items() if name != "originals"}
        | dict(operation.secret_result),
        created_by=operation.created_by.get_username() if operation.created_by else None,
    )
