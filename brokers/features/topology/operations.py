"""Operations on exchanges, bindings and policies."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import ClassVar, Final, Literal

from pydantic import Field

from brokers import models
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.topology import (
    DELAYED_EXCHANGE_TYPE,
    Binding,
    Exchange,
    ExchangeRow,
    PolicyRow,
    ResourceKind,
)
from brokers.adapters.listing import ALL, Query, all_rows
from brokers.adapters.policy_effect import matching_queues
from brokers.domain.counts import Count
from brokers.domain.effects import Effect
from brokers.domain.errors import NotFound
from brokers.framework.operations.base import (
    READS_CLUSTER,
    WRITES_CLUSTER,
    OperationType,
    Plan,
    PreconditionFailed,
    Report,
)
from brokers.framework.operations.cluster_checks import format_names
from brokers.framework.operations.inflows import find_inflows
from brokers.framework.operations.parameters import (
    JsonObject,
    Name,
    Parameters,
    QueueParameters,
    VHostParameters,
)
from brokers.framework.operations.readback import METADATA_TIMEOUT_S, differences, verify_deleted
from brokers.framework.operations.results import Result
from brokers.framework.operations.routing_access import forwards_messages, starts_federation
from brokers.framework.operations.side_effects import (
    EXPIRY_NOTICE,
    auto_delete_effects,
    binding_risks,
    federation_risks,
    policy_risks,
)
from brokers.framework.permissions.authorization import CLUSTER, Access
from brokers.text.naming import queue_name
from brokers.text.patterns.regex import PatternError, Regex
from brokers.text.translatable import format_plural, gettext_lazy, gettext_noop, ngettext
from brokers.text.translatable import gettext as _


class ExchangeParameters(QueueParameters):
    name: Name = Field(title=gettext_noop("Name"), description="Name of the exchange.")


class DeclareExchangeParameters(ExchangeParameters):
    type: Name = Field(
        title=gettext_noop("Type"), description="Exchange type, such as direct, fanout, topic or headers."
    )
    durable: bool = Field(default=True, description="Keep the exchange across cluster restarts.")
    auto_delete: bool = Field(
        default=False,
        title=gettext_noop("Auto-delete when the last binding is removed"),
        description="Delete the exchange when its last binding is removed.",
    )
    internal: bool = Field(
        default=False,
        title=gettext_noop("Internal (receives messages only from other exchanges)"),
        description="Accept messages only from other exchanges.",
    )
    arguments: JsonObject = Field(default={}, description="Exchange arguments, such as alternate-exchange.")


class BindingParameters(VHostParameters):
    source: Name = Field(description="Name of the source exchange.")
    destination_type: Literal["queue", "exchange"] = Field(
        title=gettext_noop("Destination type"), description="Type of the destination."
    )
    destination: Name = Field(
        title=gettext_noop("Destination name"), description="Name of the destination queue or exchange."
    )
    routing_key: Name = Field(title=gettext_noop("Routing key"), description="Routing key of the binding.")
    arguments: JsonObject = Field(
        default={}, title=gettext_noop("Arguments"), description="Binding arguments, for headers exchanges."
    )

    @property
    def binding(self) -> Binding:
        return Binding(
            self.vhost,
            self.source,
            ResourceKind(self.destination_type),
            self.destination,
            self.routing_key,
            self.arguments,
        )


class PolicyParameters(VHostParameters):
    name: Name = Field(title=gettext_noop("Name"), description="Name of the policy.")
    operator: bool = Field(
        default=False,
        title=gettext_noop("Operator policy (sets upper limits that other policies cannot exceed)"),
        description="Use an operator policy.",
    )


class SetPolicyParameters(PolicyParameters):
    pattern: str | None = Field(
        default=None,
        description="Regular expression for queue and exchange names. Required for a new policy.",
    )
    definition: JsonObject | None = Field(default=None, description="Policy keys to set. Null removes a key.")
    apply_to: Name | None = Field(
        default=None, description="Objects that the policy applies to, such as all, queues or exchanges."
    )
    priority: int | None = Field(
        default=None,
        title=gettext_noop("Priority"),
        description="Priority of the policy. The highest matching priority wins.",
    )

    @property
    def policy(self) -> PolicyRow:
        """The ``Policy`` to store. Valid only after ``plan()`` has filled in the omitted fields."""
        return PolicyRow(**self.public_values())


def _find_exchange(cluster: Cluster, params: ExchangeParameters) -> ExchangeRow | None:
    try:
        return cluster.topology().exchange(params.vhost, params.name)
    except NotFound:
        return None


def _find_binding(cluster: Cluster, params: BindingParameters) -> Binding | None:
    binding = params.binding
    topology = cluster.topology()
    to = (binding.kind, binding.destination)
    try:
        bindings = all_rows(
            lambda query: topology.bindings(binding.vhost, source=binding.source, destination=to, query=query)
        )
    except NotFound:  # An auto-delete exchange is deleted with its last binding.
        return None
    return binding if binding in bindings else None


def _find_policy(policies: Iterable[PolicyRow], params: PolicyParameters) -> PolicyRow | None:
    key = (params.name, params.operator)
    return next((policy for policy in policies if (policy.name, policy.operator) == key), None)


class NameResult(Result):
    name: str


class DeclareExchangeResult(Result):
    vhost: str
    name: str


class BindingResult(Result):
    source: str
    destination: str


class TopologyOperation[P: Parameters, R: Result](OperationType[P, R]):
    """An operation on an exchange, a binding or a policy."""

    access = WRITES_CLUSTER
    required_capability = "change_topology"
    verify_timeout_s = METADATA_TIMEOUT_S


class DeclareExchange(TopologyOperation[DeclareExchangeParameters, DeclareExchangeResult]):
    """Declares a new exchange."""

    name: ClassVar[str] = "declare-exchange"
    title = gettext_lazy("Declare exchange")
    success_message = gettext_noop("Declared exchange %(name)s.")
    parameter_model = DeclareExchangeParameters
    result_model = DeclareExchangeResult
    target_template = "{name}"

    def extra_access(self, row: models.Cluster, params: DeclareExchangeParameters) -> Iterator[Access]:
        if forwards_messages(params.arguments):
            yield READS_CLUSTER

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: DeclareExchangeParameters
    ) -> Plan[DeclareExchangeParameters]:
        if _find_exchange(cluster, params) is not None:
            raise PreconditionFailed(_("Exchange %s already exists. Choose another name.") % params.name)
        lines = (
            _("Exchange %(name)s of type %(type)s will be declared.")
            % {"name": params.name, "type": params.type},
            _("Until it has a binding, messages published to it are unroutable and dropped."),
        )
        effects = [Effect("create", "exchange", params.vhost, params.name)]
        return Plan(lines, (), params.public_values(), params, effects=effects)

    def run(
        self, cluster: Cluster, params: DeclareExchangeParameters, report: Report
    ) -> DeclareExchangeResult:
        cluster.topology().declare_exchange(Exchange(**params.public_values()))
        return DeclareExchangeResult(vhost=params.vhost, name=params.name)

    def verify_result(
        self, cluster: Cluster, params: DeclareExchangeParameters, result: DeclareExchangeResult
    ) -> Iterable[str]:
        return differences(params.name, _find_exchange(cluster, params), params.public_values())


class DeleteExchange(TopologyOperation[ExchangeParameters, NameResult]):
    """Deletes an exchange and its bindings."""

    name: ClassVar[str] = "delete-exchange"
    title = gettext_lazy("Delete exchange")
    success_message = gettext_noop("Deleted exchange %(name)s.")
    parameter_model = ExchangeParameters
    result_model = NameResult
    target_template = "{name}"

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: ExchangeParameters
    ) -> Plan[ExchangeParameters]:
        vhost, name = params.vhost, params.name
        exchange = cluster.topology().exchange(vhost, name)
        basis = {"from": exchange.bindings_from, "to": exchange.bindings_to}
        if exchange.predeclared:
            raise PreconditionFailed(_("%s is a predeclared exchange and cannot be deleted.") % name)
        bindings = exchange.bindings_from + exchange.bindings_to
        lines = [
            _("Exchange %s will be deleted.") % name,
            ngettext("%s binding will also be deleted.", "%s bindings will also be deleted.", bindings)
            % f"{bindings:,}",
            _("Publishing to it will close the client's channel (404) until the exchange is declared again."),
            _("Messages that are already in queues are not affected."),
        ]
        warnings = _dependency_warnings(cluster, vhost, name)
        policies = [policy for policy in cluster.topology().policies(vhost) if policy.name == exchange.policy]
        effects = [
            Effect("delete", "exchange", vhost, name),
            Effect("delete", "binding", vhost, count=Count.exact(bindings)),
            *auto_delete_effects(cluster, [vhost]),
            *(risk for risk in federation_risks(cluster, policies) if risk.name == queue_name(vhost, name)),
        ]
        if (
            exchange.type == DELAYED_EXCHANGE_TYPE
            and (lost := cluster.messages().delayed_summary((vhost, name)).messages) != 0
        ):
            basis["waiting"] = True
            effects.append(Effect("delete", "message", vhost, name, Count.estimated(lost)))
            warnings.insert(0, _delayed_loss_warning(lost))
        return Plan(tuple(lines), tuple(warnings), basis, params, effects=effects)

    def run(self, cluster: Cluster, params: ExchangeParameters, report: Report) -> NameResult:
        cluster.topology().delete_exchange(params.vhost, params.name)
        return NameResult(name=params.name)

    def verify_result(
        self, cluster: Cluster, params: ExchangeParameters, result: NameResult
    ) -> Iterable[str]:
        return verify_deleted(params.name, _find_exchange(cluster, params))


def _delayed_loss_warning(messages: int | None) -> str:
    if messages is None:
        return _("Its delayed messages will be lost. This broker does not report how many there are.")
    return ngettext(
        "%s delayed message will be lost.",
        "%s delayed messages will be lost.",
        messages,
    ) % (f"{messages:,}",)


def _dependency_warnings(cluster: Cluster, vhost: str, name: str) -> list[str]:
    """Return warnings about uses of the exchange as a dead-letter or alternate exchange."""
    queues = [
        queue
        for queue in cluster.snapshot().queues
        if queue.vhost == vhost and queue.dead_letter_exchange == name
    ]
    warnings = []
    if queues:
        warnings.append(
            ngettext(
                "%s queue uses it as its dead-letter exchange. Its dead letters would be lost.",
                "%s queues use it as their dead-letter exchange. Their dead letters would be lost.",
                len(queues),
            )
            % f"{len(queues):,}"
        )
    others = cluster.topology().exchanges(Query(vhost=vhost, count=1000)).rows
    if dependents := [other.name for other in others if other.alternate == name]:
        warnings.append(_("It is the alternate exchange of %s.") % ", ".join(dependents[:5]))
    return warnings


class Bind(TopologyOperation[BindingParameters, BindingResult]):
    """Binds a queue or an exchange to an exchange."""

    name: ClassVar[str] = "bind"
    title = gettext_lazy("Bind")
    access = Access(reads=(CLUSTER,), writes=(CLUSTER,))  # a binding copies messages meant for any queue
    success_message = gettext_noop("Bound %(destination)s to %(source)s.")
    parameter_model = BindingParameters
    result_model = BindingResult
    target_template = "{source} → {destination}"

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: BindingParameters
    ) -> Plan[BindingParameters]:
        values = {"source": params.source, "to": params.destination, "key": params.routing_key}
        lines = [
            _("Matching messages published to %(source)s will also be routed to %(to)s.") % values,
            _("Messages that were published earlier are not affected."),
        ]
        effects = [Effect("create", "binding", params.vhost, params.source)]
        effects += binding_risks(cluster, params.binding, find_inflows(row, cluster, params.vhost))
        return Plan(tuple(lines), (), params.public_values(), params, effects=effects)

    def run(self, cluster: Cluster, params: BindingParameters, report: Report) -> BindingResult:
        cluster.topology().bind(params.binding)
        return BindingResult(source=params.source, destination=params.destination)

    def verify_result(
        self, cluster: Cluster, params: BindingParameters, result: BindingResult
    ) -> Iterable[str]:
        return differences(self.target(params), _find_binding(cluster, params), {})


class Unbind(TopologyOperation[BindingParameters, BindingResult]):
    """Removes a binding."""

    name: ClassVar[str] = "unbind"
    title = gettext_lazy("Unbind")
    success_message = gettext_noop("Unbound %(destination)s from %(source)s.")
    parameter_model = BindingParameters
    result_model = BindingResult
    target_template = "{source} → {destination}"

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: BindingParameters
    ) -> Plan[BindingParameters]:
        if params.binding.is_federated:
            text = _(
                "The binding to %s belongs to a federation link, which would miss messages. "
                "Remove the binding on the downstream, or delete that exchange if the link is gone."
            )
            raise PreconditionFailed(text % params.destination)
        values = {"source": params.source, "to": params.destination, "key": params.routing_key}
        lines = [
            _("Messages with routing key “%(key)s” will no longer be routed from %(source)s to %(to)s.")
            % values
            if params.routing_key
            else _("This binding will no longer route messages from %(source)s to %(to)s.") % values,
            _("Messages that are already in queues are not affected."),
        ]
        binding_count = (
            cluster.topology().bindings(params.vhost, source=params.source, query=Query(count=2)).total
        )
        warnings = (
            [
                _("This is the last binding of %s. All messages published to it would be dropped.")
                % params.source
            ]
            if binding_count == 1
            else []
        )
        effects = [Effect("delete", "binding", params.vhost, params.source)]
        effects += auto_delete_effects(cluster, [params.vhost])
        return Plan(tuple(lines), tuple(warnings), params.public_values(), params, effects=effects)

    def run(self, cluster: Cluster, params: BindingParameters, report: Report) -> BindingResult:
        cluster.topology().unbind(params.binding)
        return BindingResult(source=params.source, destination=params.destination)

    def verify_result(
        self, cluster: Cluster, params: BindingParameters, result: BindingResult
    ) -> Iterable[str]:
        return verify_deleted(self.target(params), _find_binding(cluster, params))


MAX_LISTED_NAMES: Final = 5
DISCARDING_KEYS: Final = ("max-length", "max-length-bytes", "message-ttl", "max-age", "delivery-limit")


class SetPolicy(TopologyOperation[SetPolicyParameters, NameResult]):
    """Creates or updates a policy. An update keeps every parameter and definition key that is omitted.

    A definition key with the value None is removed.
    """

    name: ClassVar[str] = "set-policy"
    title = gettext_lazy("Set policy")
    success_message = gettext_noop("Saved policy %(name)s.")
    parameter_model = SetPolicyParameters
    result_model = NameResult

    def target(self, params: SetPolicyParameters) -> str:
        return queue_name(params.vhost, params.name)

    def extra_access(self, row: models.Cluster, params: SetPolicyParameters) -> Iterator[Access]:
        if forwards_messages(params.definition):
            yield READS_CLUSTER
        if starts_federation(params.definition):
            # The policy's pattern selects the remote queues that are consumed with the stored credentials.
            yield Access(reads=(CLUSTER,), administers=(CLUSTER,))

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: SetPolicyParameters
    ) -> Plan[SetPolicyParameters]:
        policies = cluster.topology().policies(params.vhost)
        before = _find_policy(policies, params)
        params = _merge_policy(before, params)
        try:
            Regex(params.policy.pattern)
        except PatternError as error:
            raise PreconditionFailed(_("The pattern is not a valid regular expression: %s") % error) from None
        policy = params.policy
        others = [p for p in policies if p is not before]
        matcher = cluster.topology().policy_matcher()
        matching = matching_queues(matcher, policy, cluster.snapshot().queues)
        competing = [p for p in others if p.operator == policy.operator and p.priority >= policy.priority]
        competing = [p for p in competing if not matching or matching_queues(matcher, p, matching)]
        competing = [p for p in competing if _can_overlap(p.apply_to, policy.apply_to)]
        is_change = before is None or replace(before, queues=0, exchanges=0) != policy
        effects = [
            Effect("change" if before else "create", "policy", params.vhost, params.name),
            *policy_risks(cluster, [policy], before, row=row),
            *federation_risks(cluster, [policy, before or policy] if is_change else []),
        ]
        return Plan(
            (
                *_policy_lines(params, before, [queue.name for queue in matching]),
                *_exchange_lines(cluster, policy),
            ),
            tuple(_policy_warnings(params, bool(matching), competing)),
            {**params.public_values(), "before": str(before)},
            params,
            effects=effects,
        )

    def run(self, cluster: Cluster, params: SetPolicyParameters, report: Report) -> NameResult:
        cluster.administration().set_policy(params.policy)
        return NameResult(name=params.name)

    def verify_result(
        self, cluster: Cluster, params: SetPolicyParameters, result: NameResult
    ) -> Iterable[str]:
        stored = _find_policy(cluster.topology().policies(params.vhost), params)
        return differences(params.name, stored, params.public_values())


def _merge_policy(before: PolicyRow | None, params: SetPolicyParameters) -> SetPolicyParameters:
    """Return the complete parameters of the policy that results from applying ``params`` to ``before``."""
    if before is None and params.pattern is None:
        raise PreconditionFailed(
            _("The policy %s does not exist. Specify a pattern to create it.") % params.name
        )
    base = before or PolicyRow(params.name, "", vhost=params.vhost)
    merged = {**base.definition, **(params.definition or {})}
    definition = {key: value for key, value in merged.items() if value is not None}
    if not definition:
        raise PreconditionFailed(
            _("The definition of policy %s would be empty. Set at least one key.") % params.name
        )
    return params.replace(
        pattern=base.pattern if params.pattern is None else params.pattern,
        apply_to=base.apply_to if params.apply_to is None else params.apply_to,
        priority=base.priority if params.priority is None else params.priority,
        definition=definition,
    )


def _policy_lines(
    params: SetPolicyParameters, before: PolicyRow | None, queue_names: Sequence[str]
) -> Iterator[str]:
    values = {
        "name": params.name,
        "settings": ", ".join(f"{k}: {v}" for k, v in params.policy.definition.items()),
    }
    if before is not None:
        yield _("Policy %(name)s will be updated to set %(settings)s.") % values
        if before.priority != params.priority:
            yield _("%(name)s will be set to %(value)s.") % {"name": "priority", "value": params.priority}
        if removed := [key for key in before.definition if key not in params.policy.definition]:
            yield _("These keys will be removed: %s.") % ", ".join(removed)
    else:
        yield _("Policy %(name)s will be created with %(settings)s.") % values
    if params.apply_to == "exchanges":
        return
    if any(map(params.policy.definition.get, ("delivery-rate", "delivery-paused"))):
        yield _(EXPIRY_NOTICE)
    if limits := [key for key in params.policy.definition if key in DISCARDING_KEYS]:
        yield _("Future messages can be dropped, rejected or dead-lettered because of: %s.") % ", ".join(
            limits
        )
    names = ", ".join(queue_names[:MAX_LISTED_NAMES]) + (" …" if len(queue_names) > MAX_LISTED_NAMES else "")
    yield format_plural(
        "Its pattern currently matches %(count)s queue: %(names)s.",
        "Its pattern currently matches %(count)s queues: %(names)s.",
        len(queue_names),
        names=names or _("none"),
    )


def _exchange_lines(cluster: Cluster, policy: PolicyRow) -> Iterator[str]:
    if policy.apply_to in ("all", "exchanges") and not policy.operator:
        exchanges = all_rows(cluster.topology().exchanges, replace(ALL, vhost=policy.vhost))
        if names := [row.name for row in exchanges if row.name and policy.applies_to(row.name, "exchanges")]:
            yield _("Its pattern currently matches these exchanges: %s.") % format_names(names)


def _can_overlap(*apply_to: str) -> bool:
    return (
        len(set(apply_to)) == 1 or "all" in apply_to or ("queues" in apply_to and "exchanges" not in apply_to)
    )


def _policy_warnings(
    params: SetPolicyParameters, matches: bool, competing: Sequence[PolicyRow]
) -> Iterator[str]:
    if not matches and params.apply_to != "exchanges":
        yield _("The pattern matches no existing queue. It may match queues that are declared later.")
    if competing and not params.operator:
        yield _(
            "These policies take precedence where they also match: %s. Only the policy with the "
            "highest priority applies to a queue."
        ) % (", ".join(policy.name for policy in competing[:MAX_LISTED_NAMES]))


class DeletePolicy(TopologyOperation[PolicyParameters, NameResult]):
    """Deletes a policy or an operator policy."""

    name: ClassVar[str] = "delete-policy"
    title = gettext_lazy("Delete policy")
    success_message = gettext_noop("Deleted policy %(name)s.")
    parameter_model = PolicyParameters
    result_model = NameResult

    def target(self, params: PolicyParameters) -> str:
        return queue_name(params.vhost, params.name)

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: PolicyParameters
    ) -> Plan[PolicyParameters]:
        policies = cluster.topology().policies(params.vhost)
        policy = _find_policy(policies, params)
        if policy is None:
            raise PreconditionFailed(_("Policy %s does not exist.") % params.name)
        lines = [
            format_plural(
                "The policy applies to %(count)s queue. The next matching policy, if any, will replace it.",
                "The policy applies to %(count)s queues. The next matching policy, if any, will replace it.",
                policy.queues,
            ),
            _("Its settings (%s) will stop applying immediately.") % ", ".join(policy.definition),
        ]
        basis = {"policy": str(policy)}
        effects = [
            Effect("delete", "policy", params.vhost, params.name),
            *policy_risks(cluster, [], policy, row=row),
            *federation_risks(cluster, [policy]),
        ]
        return Plan(tuple(lines), (), basis, params, effects=effects)

    def run(self, cluster: Cluster, params: PolicyParameters, report: Report) -> NameResult:
        cluster.administration().delete_policy(params.vhost, params.name, operator=params.operator)
        return NameResult(name=params.name)

    def verify_result(self, cluster: Cluster, params: PolicyParameters, result: NameResult) -> Iterable[str]:
        return verify_deleted(params.name, _find_policy(cluster.topology().policies(params.vhost), params))
