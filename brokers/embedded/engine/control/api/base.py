"""The base classes of commands, the decorator that declares one, and the types that many of them share."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import (
    Annotated,
    Any,
    ClassVar,
    Final,
    Literal,
    NamedTuple,
    Self,
    cast,
    get_args,
)

from msgspec import Meta, Struct, structs

from brokers.embedded.engine.cluster_format import FIRST_FORMAT
from brokers.embedded.engine.control.protocol import (
    INTERNAL,
    REQUIRED_FORMAT,
    ControlError,
    Params,
    as_bad_params,
    bad_params,
    to_builtins,
    validate,
)
from brokers.embedded.engine.control.rows import ChangeAction, ChangedResource, Queue
from brokers.embedded.engine.core.formats import get_required_format

Natural = Annotated[int, Meta(ge=0, lt=2**53)]
Positive = Annotated[int, Meta(ge=1, lt=2**53)]
Integer = Annotated[int, Meta(gt=-(2**31) - 1, lt=2**53)]
Table = Mapping[str, Any]
"""A JSON object. For AMQP field tables, see ``core.messages.table_values``."""
StoreKind = Literal["queue", "delayed"]
"""The kinds of message store: a queue, or the internal queue of a delayed exchange."""

Effect = Literal["read", "idempotent", "write"]
Location = Literal["any node", "called node", "queue leader"]

READ_TIMEOUT_S: Final = 5.0
COMMIT_TIMEOUT_S: Final = 20.0
"""Exceeds the 15 seconds that a node waits for a Raft commit, so that the caller receives the node's error."""
LISTING_TIMEOUT_S: Final = 10.0
"""Exceeds the time for which a node waits for the lists of its peers."""


class Event(NamedTuple):
    """The entry that a command with an ``actor`` adds to the console's event timeline.

    Only the parameters ``name_params`` are recorded, so a password or a message cannot reach the timeline.
    """

    action: ChangeAction
    resource: ChangedResource
    name_params: tuple[str, ...] = ("name",)
    is_metadata: bool = True
    """True if the command changes nothing but the cluster's metadata."""


OTHER_CALL: Final = Event("called", "method", is_metadata=False)


class Actor(Struct):
    """The broker user on whose behalf a command runs. A tool holds the cluster secret, and needs no permissions."""

    user: str
    peer: str = ""
    is_tool: bool = False


class RequiredLogin(Struct):
    """A user's ``Login`` when a request was authorized. If any of it was revoked since, the command is refused."""

    user: str
    fingerprint: str
    tags: Sequence[str]
    vhosts: Sequence[str]
    backend: str = "internal"


class Runner(Struct, frozen=True):
    """The process that runs an operation. Each of its successors has a higher ``term``.

    ``operation`` identifies the operation and the source of its messages. ``term`` and ``started``, the operation's
    creation, are Unix times in nanoseconds.

    See docs/design/operations.md#runners.
    """

    SINCE_FORMAT: ClassVar[int] = 19
    operation: str
    term: Annotated[int, Meta(ge=1, le=2**63 - 1)]
    started: Annotated[int, Meta(ge=1, le=2**63 - 1)]


class Command[Result](Struct, kw_only=True, omit_defaults=True):
    """A request, whose fields are its parameters. ``declare`` sets the class variables."""

    SINCE_FORMAT: ClassVar[int] = FIRST_FORMAT
    MAJORITY_TIMEOUT_S: ClassVar[float] = 3.0
    """Outlasts a lapse of the lease, and is below ``READ_TIMEOUT_S``, so that the client receives the error."""
    method: ClassVar[str]
    result_type: ClassVar[Any]
    effect: ClassVar[Effect]
    runs_on: ClassVar[Location]
    timeout_s: ClassVar[float]
    event: ClassVar[Event | None]
    needs_topology_lease: ClassVar[bool]
    works_in_minority: ClassVar[bool]
    allows_console_vhost: ClassVar[bool]

    actor: Actor | None = None
    required_login: RequiredLogin | None = None
    console_token: str | None = None
    """See ``management.console_host``."""

    @classmethod
    def from_params(cls, params: Params) -> Self:
        """Validate the parameters of a call, ignoring unknown ones. Raises ControlError ``bad-params``."""
        command = validate(params, cls)
        _check_unicode(cls.method, command)
        if cls.event and cls.event.action in ("created", "declared", "changed"):
            # An AMQP client or a URL could not refer to such a resource.
            _check_unicode("name", getattr(command, "name", ""), "strict")
        return command

    @classmethod
    def from_row(cls, row: object) -> Self:
        """Take the parameters from the fields of a dataclass, such as a ``Binding``. They are not validated."""
        return cls(**{name: getattr(row, name) for name in cls.__struct_fields__ if hasattr(row, name)})

    def to_params(self) -> Params:
        """Convert the command to plain JSON. Raises ControlError ``bad_params`` for excessive nesting."""
        try:
            params = cast(Params, to_builtins(self))
            required = get_required_format(self)
        except RecursionError:
            raise bad_params(f"the parameters of {self.method!r} are nested too deeply") from None
        if required > FIRST_FORMAT:
            params[REQUIRED_FORMAT] = required
        return params

    def encode_result(self, result: object) -> object:
        """Convert a handler's result to plain JSON."""
        return {} if self.result_type is type(None) else to_builtins(result)

    def parse_result(self, data: object) -> Result:
        """Validate a node's result, ignoring unknown fields. Raises ControlError ``internal``."""
        with as_malformed_result(self.method):
            return self.decode_result(data)

    def decode_result(self, data: object) -> Result:
        """Reverse ``encode_result``. Raises ControlError ``bad-params``."""
        return cast(Result, None if self.result_type is type(None) else validate(data, self.result_type))


@contextmanager
def as_malformed_result(method: str) -> Iterator[None]:
    """Convert a failed validation in the block to ControlError ``internal``, because the node is at fault."""
    try:
        yield
    except ControlError as error:
        raise ControlError(INTERNAL, f"the result of {method!r} is malformed: {error.text}") from None


def decode_queues(rows: object) -> list[Queue]:
    """Decode a list of queues in their wire format. Raises ControlError ``bad-params``."""
    with as_bad_params():
        return [Queue.from_wire(row) for row in validate(rows, list[Any], "queues")]


def _check_unicode(name: str, value: object, errors: str = "surrogateescape") -> None:
    """Reject the surrogates that stand for no byte. JSON can carry them, but the log and AMQP cannot."""
    if isinstance(value, Struct):
        for field, item in zip(value.__struct_encode_fields__, structs.astuple(value), strict=True):
            _check_unicode(field, item)
    elif isinstance(value, list) and value and isinstance(value[0], str):
        for item in value:
            _check_unicode(name, item)
    elif isinstance(value, str) and not value.isascii():
        try:
            value.encode("utf-8", errors)
        except UnicodeEncodeError:
            raise bad_params(f"{name!r} must be a valid Unicode string, not {value!r:.200}") from None


class VhostCommand[Result](Command[Result], kw_only=True):
    vhost: str = "/"


class QueueCommand[Result](VhostCommand[Result], kw_only=True):
    """With a ``cursor`` from ``queue_cursor``, fail with ``not-found`` if its positions now mean other messages."""

    name: str
    kind: StoreKind = "queue"
    cursor: str = ""


class EntityCommand[Result](Command[Result]):
    """A command with an entity of the core as its first field, whose fields are sent as top-level parameters."""

    entity_type: ClassVar[Any]

    @classmethod
    def from_params(cls, params: Params) -> Self:
        entity = validate({"vhost": "/", **params}, cls.entity_type)
        for name in entity.__match_args__:
            _check_unicode(name, getattr(entity, name), "strict" if name == "name" else "surrogateescape")
        return super().from_params({**params, cls.__struct_fields__[0]: entity})

    def to_params(self) -> Params:
        params = super().to_params()
        entity = params.pop(self.__struct_fields__[0])  # A row has more fields than the entity.
        return {**params, **{name: entity[name] for name in self.entity_type.__match_args__}}


class Created(Struct, frozen=True):
    created: bool


COMMANDS: Final[dict[str, type[Command[Any]]]] = {}
"""The declared commands, by method name."""


def declare[CommandType: type[Command[Any]]](
    method: str,
    effect: Effect,
    runs_on: Location = "any node",
    *,
    timeout_s: float | None = None,
    event: Event | None = OTHER_CALL,
    needs_topology_lease: bool = False,
    works_in_minority: bool = False,
    allows_console_vhost: bool = False,
) -> Callable[[CommandType], CommandType]:
    """Declare the decorated class as the command ``method``, which a node's ``do_<method>`` handles.

    Args:
        effect: Only a ``write`` is not retried after a failure, because it could be executed twice. Only a
            ``read`` is accepted from a console that has been replaced.
        runs_on: Nodes forward the command to the ``queue leader``. If it concerns the ``called node``, the caller
            must choose one.
        timeout_s: How long a client waits for the result. The default depends on ``effect``.
        event: None for messages, which are not recorded, like AMQP traffic.
        needs_topology_lease: Wait until the node may route, so that no older metadata change is still undecided.
        works_in_minority: Run without a majority, on metadata that may be stale or empty, like etcd's serializable
            reads. Other reads then fail with ``no-quorum``. This is for status, repairs, and calls that check
            the lease themselves. The command must change no replicated data.
        allows_console_vhost: This is for commands that inspect, move or repair replicas, and can neither add
            messages nor change definitions. See ``node.cluster.internal_vhost``.
    """

    def register(command: CommandType) -> CommandType:
        (command.result_type,) = get_args(cast(Any, command).__orig_bases__[0])
        command.method = method
        command.effect = effect
        command.runs_on = runs_on
        command.event = event
        command.timeout_s = timeout_s or (COMMIT_TIMEOUT_S if effect == "write" else READ_TIMEOUT_S)
        command.needs_topology_lease = needs_topology_lease
        command.works_in_minority = works_in_minority
        command.allows_console_vhost = allows_console_vhost
        COMMANDS[method] = command
        return command

    return register


def is_retryable(method: str) -> bool:
    """Return whether ``method`` may be sent again after a failure that leaves its outcome unknown."""
    return method in COMMANDS and COMMANDS[method].effect != "write"
