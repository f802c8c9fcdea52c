"""Operations on shovels and federation upstreams."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import Any, ClassVar, Final
from urllib.parse import quote, unquote, urlsplit

from pydantic import Field, field_validator

from brokers import models
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.shovels import (
    MOVE_PREFIX,
    URI_KEYS,
    Component,
    LinkKey,
    invalid_uri_reason,
    list_uris,
    without_credentials,
)
from brokers.domain.counts import UNKNOWN, Count
from brokers.domain.definition_items import planned_queue
from brokers.domain.effects import Effect, side_effect
from brokers.domain.health import Health
from brokers.domain.types import Capability, Queue
from brokers.framework.operations.base import (
    WRITES_CLUSTER,
    OperationType,
    Plan,
    PreconditionFailed,
    Report,
    current_secret,
    refuse_if,
)
from brokers.framework.operations.cluster_checks import format_names
from brokers.framework.operations.destinations import find_queues
from brokers.framework.operations.parameters import (
    Internal,
    JsonObject,
    LongSecret,
    Name,
    VHostParameters,
)
from brokers.framework.operations.readback import METADATA_TIMEOUT_S, format_value, verify_deleted
from brokers.framework.operations.results import Result
from brokers.framework.operations.routing import reachable_queues
from brokers.framework.operations.side_effects import (
    displacement_risks,
    federation_risks,
    forwarding_risks,
    relocation_risks,
)
from brokers.framework.permissions.authorization import CLUSTER, Access
from brokers.text import plurals
from brokers.text.json_input import load_json
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_lazy, gettext_noop

_URI_HELP: Final = "AMQP URIs with credentials, separated by spaces. Default: unchanged."


class LinkParameters(VHostParameters):
    name: Name = Field(title=gettext_noop("Name"), description="Name of the shovel or upstream.")
    component: Component = Field(default="shovel", description="Type of the definition.")

    @property
    def key(self) -> LinkKey:
        return LinkKey(self.component, self.vhost, self.name)


class SetLinkParameters(LinkParameters):
    """A URI is a secret and is replaced as a whole, so a stored password is never sent to another host."""

    definition: JsonObject = Field(
        default={}, description="RabbitMQ's keys, except URIs. An omitted key is kept, and null removes one."
    )
    test_connection: bool = Field(
        default=False,
        title=gettext_noop("Test the connection before saving"),
        description="Save only if the broker can connect.",
    )

    @field_validator("definition")
    @classmethod
    def _reject_uris(cls, definition: JsonObject) -> JsonObject:
        # The definition is stored with the operation, so a URI under a wrong or nested key is rejected too.
        if definition.keys() & URI_KEYS or re.search(r'(?i)["\s]amqps?:', json.dumps(definition)):
            raise ValueError("pass URIs in their own parameters, which are not stored")
        return definition

    def given_uris(self) -> dict[str, list[str]]:
        """Return the URIs of the request, by their key in a definition."""
        return {
            name.replace("_", "-"): uris
            for name in self.secret_fields()
            if (secret := getattr(self, name)) and (uris := secret.get_secret_value().split())
        }

    def reveal_secret(self) -> str:
        """Return the URIs as JSON, because a run receives a single secret."""
        return json.dumps(
            {key: uris if len(uris) > 1 else uris[0] for key, uris in self.given_uris().items()}
        )

    def apply_to(self, stored: Mapping[str, Any] | None, secret: str) -> dict[str, Any]:
        """Return the complete definition. ``secret`` is the result of ``reveal_secret``."""
        if stored is None and self.component == "shovel":
            stored = dict.fromkeys(("src-uri", "dest-uri"), f"amqp:///{quote(self.vhost, safe='')}")
        merged = {**(stored or {}), **load_json(secret), **self.definition}
        return {key: value for key, value in merged.items() if value is not None}


class SetShovelParameters(SetLinkParameters):
    component: Internal[Component] = Field(default="shovel", description="Constant.")
    src_uri: LongSecret = Field(default=None, description=f"{_URI_HELP} A new shovel uses its virtual host.")
    dest_uri: LongSecret = Field(default=None, description=f"{_URI_HELP} A new shovel uses its virtual host.")


class SetUpstreamParameters(SetLinkParameters):
    component: Internal[Component] = Field(default="federation-upstream", description="Constant.")
    uri: LongSecret = Field(default=None, description=_URI_HELP)


class LinkResult(Result):
    name: str


class LinkOperation[AnyLink: LinkParameters](OperationType[AnyLink, LinkResult]):
    result_model = LinkResult
    # A link can have its ends in any virtual host, so a role that is limited to some queues is not enough.
    access = WRITES_CLUSTER
    verify_timeout_s = METADATA_TIMEOUT_S

    def target(self, params: AnyLink) -> str:
        return queue_name(params.vhost, params.name)


def _has_own_queue(params: LinkParameters, stored: Mapping[str, Any]) -> bool:
    """Return whether the link can have a queue at its source that RabbitMQ deletes when the link stops."""
    if params.component == "shovel":
        return "src-exchange" in stored
    return stored.get("resource-cleanup-mode") != "never"


def _restart_risks(cluster: Cluster, params: LinkParameters) -> Iterator[Effect]:
    shovels = cluster.shovels()
    if not shovels.keeps_state and (stored := shovels.find(params.key)) and _has_own_queue(params, stored):
        text = _(
            "If %s reads an exchange, RabbitMQ deletes its queue at the source when it restarts, including the "
            "waiting and unacked messages. Stop the publishers, and wait until that queue is empty."
        )
        yield side_effect("drop", "link-restart", text % params.name)


def _forwarding_effects(cluster: Cluster, value: Mapping[str, Any]) -> Iterator[Effect]:
    """Yield the effects of a running link. Only a destination in this cluster can be checked."""
    yield Effect("move", "message", name=value.get("src-queue"), count=UNKNOWN)
    sources = [
        (vhost, value["src-queue"]) for vhost in _local_vhosts(value.get("src-uri")) if "src-queue" in value
    ]
    for vhost in _local_vhosts(value.get("dest-uri")):
        if "dest-queue" in value:
            destinations = [_find_destination(cluster, vhost, value)]
            behaviors = cluster.topology().behaviors(destinations)
            planned = {queue.key: (queue, behaviors[queue.key]) for queue in destinations}
            yield from displacement_risks(cluster, vhost, [value["dest-queue"]], planned=planned)
        elif exchange := value.get("dest-exchange"):
            names = reachable_queues(cluster, vhost, exchange, value.get("dest-exchange-key"))
            destinations = find_queues(cluster, vhost, names)
            yield from forwarding_risks(cluster, vhost, exchange)
        else:
            continue
        for source in sources:
            yield from relocation_risks(cluster, source, destinations)


def _find_destination(cluster: Cluster, vhost: str, value: Mapping[str, Any]) -> Queue:
    """Return a shovel's destination queue, or else the one that it declares."""
    name = value["dest-queue"]
    arguments = value.get("dest-queue-args")
    declared = planned_queue(vhost, name, arguments if isinstance(arguments, Mapping) else {})
    return cluster.find_queue(vhost, name) or declared


def _local_vhosts(uris: object) -> list[str]:
    """Return the virtual hosts of the URIs that have no host, and therefore refer to this cluster."""
    return [unquote(uri.path[1:]) or "/" for uri in map(urlsplit, list_uris(uris)) if not uri.hostname]


def _interruption_warnings(
    params: LinkParameters, stored: Mapping[str, Any], keeps_state: bool
) -> Iterator[str]:
    """Yield the effects that stopping a link, even briefly, has on messages."""
    if stored.get("ack-mode", "on-confirm") != "on-confirm":
        yield _("Messages in flight can be lost, because ack-mode is %s.") % stored["ack-mode"]
    elif keeps_state or not _has_own_queue(params, stored):
        yield _("Messages in flight stay at the source, and may reach the destination twice.")
    if "src-exchange" in stored and not keeps_state:
        yield _(
            "The shovel reads an exchange through a queue of its own. The messages in that queue, and those "
            "published while the shovel is stopped, can be lost."
        )
    if stored.get("src-delete-after", "never") != "never" and not keeps_state:
        yield _("The count for src-delete-after may start again, so more messages may be transferred.")
    if params.name.startswith(MOVE_PREFIX):
        yield _("This shovel belongs to a move. If the move is still running, pause or cancel it instead.")


class SetShovel(LinkOperation[SetLinkParameters]):
    """Creates or edits a shovel."""

    name: ClassVar[str] = "set-shovel"
    title = gettext_lazy("Set shovel")
    success_message = gettext_noop("Saved %(name)s.")
    parameter_model: type[SetLinkParameters] = SetShovelParameters
    required_capability: ClassVar[Capability | None] = "shovel"
    # A link has the console's rights, uses stored credentials, and sends unmasked messages to any host.
    access = Access(reads=(CLUSTER,), writes=(CLUSTER,), administers=(CLUSTER,))

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: SetLinkParameters
    ) -> Plan[SetLinkParameters]:
        if params.test_connection:
            refuse_if(cluster.unsupported_capabilities.get("test_link"))
        for uri in chain(*params.given_uris().values()):
            refuse_if(invalid_uri_reason(uri))
        shovels = cluster.shovels()
        stored = shovels.find(params.key)
        value = params.apply_to(stored, params.reveal_secret())
        refuse_if(shovels.invalid_reason(params.key, value))
        settings = [
            f"{key}: {item if item and isinstance(item, str) else format_value(item)}"
            for key, item in without_credentials(value).items()
        ]
        text = _("%s will be created.") if stored is None else _("%s exists. A change restarts it.")
        lines = [text % params.name, *settings]
        if any(urlsplit(uri).hostname for uri in list_uris(value.get("dest-uri"))):
            lines.append(
                _("A remote destination is not checked. Its limits, TTL or routing can drop messages.")
            )
        if params.component != "shovel":
            lines.append(_("Links start when a policy has the key federation-upstream: %s.") % params.name)
        warnings = list(_interruption_warnings(params, stored, shovels.keeps_state)) if stored else []
        if (ack_mode := value.get("ack-mode", "on-confirm")) not in (
            "on-confirm",
            (stored or {}).get("ack-mode"),
        ):
            warnings.append(_("Messages in flight can be lost, because ack-mode is %s.") % ack_mode)
        effects = [
            Effect("change" if stored else "create", "link", params.vhost, params.name),
            *_forwarding_effects(cluster, value),
        ]
        return Plan(
            tuple(lines),
            tuple(warnings),
            {"is_new": stored is None, "settings": settings},
            params,
            effects=effects,
        )

    def side_effects(
        self, row: models.Cluster, cluster: Cluster, params: SetLinkParameters
    ) -> Iterable[Effect]:
        return (*_restart_risks(cluster, params), *federation_risks(cluster, parameters=[params.key]))

    def run(self, cluster: Cluster, params: SetLinkParameters, report: Report) -> LinkResult:
        shovels = cluster.shovels()
        value = params.apply_to(shovels.find(params.key), current_secret())
        if params.test_connection:
            shovels.test_connection(params.key, value)
        shovels.put(params.key, value)
        return LinkResult(name=params.name)

    def verify_result(self, cluster: Cluster, params: SetLinkParameters, result: LinkResult) -> Iterable[str]:
        stored = cluster.shovels().find(params.key)
        actual, expected = map(without_credentials, (stored or {}, params.apply_to(stored, current_secret())))
        # RabbitMQ returns an empty object as an empty list.
        if stored is None or any(
            (actual.get(key) or None) != (expected.get(key) or None) for key in actual | expected
        ):
            yield _("The broker accepted the request, but does not report the change to %s.") % params.name


class SetUpstream(SetShovel):
    """Creates or edits a federation upstream."""

    name: ClassVar[str] = "set-federation-upstream"
    title = gettext_lazy("Set federation upstream")
    parameter_model = SetUpstreamParameters
    required_capability = None


class ExistingLinkOperation(LinkOperation[LinkParameters]):
    parameter_model = LinkParameters
    plan_line: ClassVar[str]
    stops_link: ClassVar[bool] = True

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: LinkParameters
    ) -> Plan[LinkParameters]:
        stored = _require_definition(cluster, params)
        warnings = tuple(self.warnings(cluster, params, stored))
        effects = tuple(self.effects(cluster, params, stored))
        return Plan((_(self.plan_line) % params.name,), warnings, params=params, effects=effects)

    def effects(
        self, cluster: Cluster, params: LinkParameters, stored: Mapping[str, Any]
    ) -> Iterator[Effect]:
        yield Effect("pause" if self.stops_link else "resume", "link", params.vhost, params.name)
        if not self.stops_link:
            yield from _forwarding_effects(cluster, stored)
        elif stored.get("ack-mode", "on-confirm") != "on-confirm":
            yield Effect("drop", "message", count=UNKNOWN)

    def warnings(self, cluster: Cluster, params: LinkParameters, stored: Mapping[str, Any]) -> Iterable[str]:
        if self.stops_link:
            yield from _interruption_warnings(params, stored, cluster.shovels().keeps_state)

    def verify_result(self, cluster: Cluster, params: LinkParameters, result: LinkResult) -> Iterable[str]:
        if cluster.shovels().find(params.key) is None:
            yield _("There is no shovel or upstream named %s.") % params.name


def _require_definition(cluster: Cluster, params: LinkParameters) -> Mapping[str, Any]:
    if (stored := cluster.shovels().find(params.key)) is None:
        raise PreconditionFailed(_("There is no shovel or upstream named %s.") % params.name)
    return stored


class CheckLink(ExistingLinkOperation):
    """Tests whether the broker can log in with every URI of a shovel or federation upstream."""

    name: ClassVar[str] = "test-link"
    title = gettext_lazy("Test connection")
    plan_line = gettext_noop("A node will log in with each URI of %s. No messages are transferred.")
    success_message = gettext_noop("Connected with every URI of %(name)s.")
    required_capability = "test_link"
    stops_link = False

    def run(self, cluster: Cluster, params: LinkParameters, report: Report) -> LinkResult:
        cluster.shovels().test_connection(params.key, _require_definition(cluster, params))
        return LinkResult(name=params.name)

    def effects(
        self, cluster: Cluster, params: LinkParameters, stored: Mapping[str, Any]
    ) -> Iterator[Effect]:
        yield Effect("read", "link", params.vhost, params.name)


class PauseLink(ExistingLinkOperation):
    """Stops a shovel, or all links of a federation upstream, and keeps the definition."""

    name: ClassVar[str] = "pause-link"
    title = gettext_lazy("Pause link")
    plan_line = gettext_noop("%s will forward no messages and raise no alert until it is resumed.")
    success_message = gettext_noop("Paused %(name)s.")
    required_capability: ClassVar[Capability | None] = "pause_link"

    def side_effects(self, row: models.Cluster, cluster: Cluster, params: LinkParameters) -> Iterable[Effect]:
        return federation_risks(cluster, parameters=[params.key])

    def run(self, cluster: Cluster, params: LinkParameters, report: Report) -> LinkResult:
        cluster.shovels().set_paused(params.key, self.stops_link)
        return LinkResult(name=params.name)

    def verify_result(self, cluster: Cluster, params: LinkParameters, result: LinkResult) -> Iterable[str]:
        if cluster.shovels().is_paused(params.key) != self.stops_link:
            yield _("The broker accepted the request, but does not report the change to %s.") % params.name


class ResumeLink(PauseLink):
    """Resumes a paused shovel or federation upstream."""

    name: ClassVar[str] = "resume-link"
    title = gettext_lazy("Resume link")
    plan_line = gettext_noop("%s will connect and forward messages again.")
    success_message = gettext_noop("Resumed %(name)s.")
    required_capability = None  # A migration also pauses RabbitMQ's links.
    stops_link = False


class RestartLink(ExistingLinkOperation):
    """Reconnects a shovel, or all links of a federation upstream."""

    name: ClassVar[str] = "restart-link"
    title = gettext_lazy("Restart link")
    plan_line = gettext_noop("%s will close its connections and connect again.")
    success_message = gettext_noop("Requested a restart of %(name)s.")

    def side_effects(self, row: models.Cluster, cluster: Cluster, params: LinkParameters) -> Iterable[Effect]:
        return _restart_risks(cluster, params)

    def run(self, cluster: Cluster, params: LinkParameters, report: Report) -> LinkResult:
        cluster.shovels().restart(params.key)
        return LinkResult(name=params.name)


class DeleteLink(ExistingLinkOperation):
    """Deletes a shovel, or a federation upstream with its links."""

    name: ClassVar[str] = "delete-link"
    title = gettext_lazy("Delete link")
    plan_line = gettext_noop("%s will stop, and its definition and credentials will be deleted.")
    success_message = gettext_noop("Deleted %(name)s.")

    def warnings(self, cluster: Cluster, params: LinkParameters, stored: Mapping[str, Any]) -> Iterable[str]:
        yield from _interruption_warnings(params, {**stored, "src-delete-after": "never"}, keeps_state=False)
        if params.component != "shovel":
            yield _(
                "Messages that wait on the upstream for a federated exchange will never be delivered here."
            )
            policies = cluster.topology().policies(params.vhost)
            if names := [
                row.name for row in policies if row.definition.get("federation-upstream") == params.name
            ]:
                yield _("These policies still refer to the upstream: %s.") % format_names(names)

    def effects(
        self, cluster: Cluster, params: LinkParameters, stored: Mapping[str, Any]
    ) -> Iterator[Effect]:
        yield Effect("delete", "link", params.vhost, params.name)
        links = [
            link
            for link in (cluster.health() or Health()).links
            if (link.component, link.vhost, link.name) == params.key and link.source.kind == "exchange"
        ]
        if (backlog := Count.total(Count.estimated(link.backlog) for link in links)).may_be_positive:
            amount = plurals.messages(backlog.value)
            yield side_effect(
                "drop", "link-backlog", _("Its backlog of %s will be lost.") % amount, count=backlog
            )

    def run(self, cluster: Cluster, params: LinkParameters, report: Report) -> LinkResult:
        cluster.shovels().delete(params.key)
        return LinkResult(name=params.name)

    def verify_result(self, cluster: Cluster, params: LinkParameters, result: LinkResult) -> Iterable[str]:
        return verify_deleted(params.name, cluster.shovels().find(params.key))
