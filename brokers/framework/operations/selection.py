"""The parameters with which every operation selects messages, and their resolution in a plan."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from copy import copy
from dataclasses import replace
from itertools import islice
from typing import Annotated, Any, ClassVar, Final, Self

from pydantic import ConfigDict, Field, ValidationInfo, model_validator
from pydantic.fields import FieldInfo

from brokers import models
from brokers.adapters.interfaces.browser import (
    ALL_CRITERIA,
    COUNT_PAGE_SIZE,
    FORMAT_17_QUEUE_CRITERIA,
    ID_FIELDS,
    SETTLED_CRITERIA,
    MessageBrowser,
    MessageCount,
    MessageSelection,
    ScanPage,
    check_ids,
    check_selection,
    criteria_of,
    selects_by_schedule,
)
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.retained import PREVIEW_BYTES, Disposition, Message
from brokers.domain.content import SourceKey
from brokers.domain.errors import RequestRejected, TemporarilyUnavailable
from brokers.domain.stream_gaps import describe_gaps
from brokers.framework.operations.base import OperationType, PreconditionFailed, QueueOperation
from brokers.framework.operations.parameters import (
    MAX_LIST_LENGTH,
    Internal,
    Name,
    Names,
    NonNegativeInt,
    Positions,
    QueueParameters,
    is_trusted,
)
from brokers.framework.operations.results import Result
from brokers.framework.operations.search_gaps import describe_search_gaps
from brokers.framework.permissions.authorization import Access, Resource
from brokers.system import clock
from brokers.text.translatable import gettext as _

PARAMETER_NAMES: Final = {name: name for name in sorted(ALL_CRITERIA)} | {
    "causes": "groups",
    "routing_key": "key",
    "until": "before",
}
"""The parameter for each criterion. In a redrive, ``routing_key`` and ``until`` already had other meanings."""
MASKED_SEARCH_TIMEOUT_S: Final = 10.0
UnixTime = Annotated[float, Field(ge=0, le=1 << 37)]


def _omit_unsupported(schema: dict[str, Any], model: type[Any]) -> None:
    schema["properties"] = {name: schema["properties"][name] for name in model.public_fields()}


class MessageParameters(QueueParameters):
    """A selection of the messages in a queue. Without criteria, all messages are selected."""

    model_config = ConfigDict(json_schema_extra=_omit_unsupported)

    criteria: ClassVar[frozenset[str]] = ALL_CRITERIA
    """The fields of ``MessageSelection`` that the operation honors. Any other one is an error."""
    released_criteria: ClassVar[frozenset[str]] = frozenset()
    """The criteria that the workers of 1.0.0rc1 honor too."""

    history: bool = Field(default=False, description="Include the messages that have left the queue.")
    outcomes: Names = Field(
        default=[],
        description="Only messages with one of these states or reasons for leaving, such as rejected.",
    )
    dispositions: list[Disposition] = Field(
        default=[],
        max_length=MAX_LIST_LENGTH,
        description="Only messages that were dead-lettered, or dropped instead.",
    )
    consumer: Name = Field(
        default="", description="Only messages whose consumer's identity contains this text."
    )
    groups: Names = Field(default=[], description="Only the dead letters in the groups with these IDs.")
    since: UnixTime | None = Field(default=None, description="Only messages from this Unix time on.")
    before: UnixTime | None = Field(default=None, description="Only messages before this Unix time.")
    settled_since: UnixTime | None = Field(
        default=None, description="Only messages that left the queue from this Unix time on."
    )
    settled_before: UnixTime | None = Field(
        default=None, description="Only messages that left the queue before this Unix time."
    )
    due_since: UnixTime | None = Field(
        default=None, description="Only scheduled messages that are due from this Unix time on."
    )
    due_before: UnixTime | None = Field(
        default=None, description="Only scheduled messages that are due before this Unix time."
    )
    first: NonNegativeInt = Field(default=0, description="Only messages from this position on.")
    end: NonNegativeInt | None = Field(default=None, description="Only messages before this position.")
    positions: Positions | None = Field(default=None, description="Only the messages at these positions.")
    search: str = Field(default="", description="Only messages that match this search query.")
    key: Name = Field(default="", description="Only messages whose routing key matches this pattern.")
    headers: dict[str, str] = Field(default={}, description="Only messages with these header values.")
    # A script whose lookup has found no ID must not select everything.
    ids: Annotated[Names, Field(min_length=1)] | None = Field(
        default=None, description="Only messages that have one of these exact IDs."
    )
    id_field: Name = Field(
        default="", description=f"The field that has the ID: {', '.join(ID_FIELDS)}. By default, any of them."
    )
    cursor: str = Field(default="", description="History to which the positions belong, from a message list.")
    snapshot: str = Field(default="", description="Point in time of the outcomes, from a message list.")
    count: Internal[int] = Field(default=0, description="Number of selected messages.")
    preview: Internal[int] = Field(default=0, description="Number of messages to return with the plan.")
    search_gaps: Internal[dict[str, int]] = Field(
        default={}, description="Number of messages that could not be searched, by cause."
    )
    masking_rules: Internal[list[str]] = Field(
        default=[], description="Masking rules of the requesting user."
    )

    @model_validator(mode="after")
    def _check_ids(self, info: ValidationInfo) -> Self:
        if not is_trusted(info):
            check_ids(self.ids or (), self.id_field)
        return self

    @classmethod
    def public_fields(cls) -> dict[str, FieldInfo]:
        unsupported = {PARAMETER_NAMES[name] for name in ALL_CRITERIA - cls.criteria}
        return {name: field for name, field in super().public_fields().items() if name not in unsupported}

    @staticmethod
    def values_of(selection: MessageSelection) -> dict[str, Any]:
        """Return the parameters for the criteria that ``selection`` uses."""
        return {PARAMETER_NAMES[name]: getattr(selection, name) for name in sorted(criteria_of(selection))}

    def with_selection(self, selection: MessageSelection) -> Self:
        return self.replace(**dict.fromkeys(self.values_of(self.selection)) | self.values_of(selection))

    @property
    def selection(self) -> MessageSelection:
        values = {name: getattr(self, parameter) for name, parameter in PARAMETER_NAMES.items()}
        values.update(ids=self.ids or ())
        values |= {name: tuple(value) for name, value in values.items() if isinstance(value, list)}
        return MessageSelection(**values)

    @property
    def source(self) -> SourceKey:
        return self.vhost, self.name

    @property
    def bound(self) -> dict[str, Any]:
        """The values that limit a repeated request to the messages of this plan."""
        return {name: value for name in ("end", "cursor", "snapshot") if (value := getattr(self, name))}

    @property
    def is_search(self) -> bool:
        return bool(self.search or self.headers or self.key or self.ids)


class QueuedMessageParameters(MessageParameters):
    """Selects among the messages that are still in a queue."""

    criteria = ALL_CRITERIA - SETTLED_CRITERIA - {"history"}
    released_criteria = FORMAT_17_QUEUE_CRITERIA

    until: NonNegativeInt | None = Field(
        default=None, description="The former name of end: a position, not a time."
    )

    def with_selection(self, selection: MessageSelection) -> Self:
        return super().with_selection(selection).replace(until=selection.end)

    @property
    def selection(self) -> MessageSelection:
        ends = (end for end in (self.end, self.until) if end is not None)
        return replace(super().selection, end=min(ends, default=None))


class MessageOperation[Selecting: MessageParameters, R: Result](QueueOperation[Selecting, R]):
    """An operation on a selection of messages."""

    def executor_for(self, params: Selecting) -> OperationType[Selecting, R]:
        if params.ids or selects_by_schedule(params.selection):
            return self.variant(models.Operation.ID_VARIANT_SUFFIX)
        if criteria_of(params.selection) <= params.released_criteria:
            return self
        return self.variant(models.Operation.VARIANT_SUFFIX)

    def variant(self, suffix: str) -> Self:
        """Return this type under a name that older workers do not run, because they would ignore a criterion."""
        variant = copy(self)
        vars(variant).update(name=self.name + suffix, public=False)
        return variant


def bind_selection[Selecting: MessageParameters](
    row: models.Cluster, cluster: Cluster, params: Selecting, limit: int | None = None
) -> Selecting:
    """Limit ``params`` to the messages that the user's list shows now. Raises ``PreconditionFailed``.

    The result selects the same messages without masking, as in the run. ``limit`` can end a masked search early.
    """
    browser = cluster.browser()
    mask = row.masking.mask_for(params.vhost)
    try:
        check_selection(params.selection, params.criteria)
        params = params.with_selection(browser.bound(params.source, params.selection))
    except TemporarilyUnavailable:
        raise
    except RequestRejected as error:
        raise PreconditionFailed(str(error)) from error
    if not mask:
        return params
    if params.search:
        params = _resolve_masked_search(browser, params, limit)
    causes = row.masking.masker.original_causes(
        cluster.unmasked(), (params.vhost, params.name), tuple(params.groups)
    )
    return params.replace(groups=causes, masking_rules=sorted(mask.rules))


def _resolve_masked_search[Selecting: MessageParameters](
    browser: MessageBrowser, params: Selecting, limit: int | None
) -> Selecting:
    """Replace a search with the positions that match after masking, so that it cannot match hidden values."""
    gaps = Counter[str]()
    deadline = clock.monotonic() + MASKED_SEARCH_TIMEOUT_S
    positions: list[int] = []
    for page in browser.pages(params.source, params.selection, count=COUNT_PAGE_SIZE, max_bytes=0):
        positions = [*positions, *(row["position"] for row in page.messages)][:limit]
        gaps.update(page.search_gaps)
        if len(positions) > MAX_LIST_LENGTH or (page.resume_at is not None and clock.monotonic() > deadline):
            raise PreconditionFailed(
                _(
                    "With masking, a search can select at most %(count)s messages within %(seconds)d s. Set a max "
                    "number of messages, or select them by cause."
                )
                % {"count": f"{MAX_LIST_LENGTH:,}", "seconds": MASKED_SEARCH_TIMEOUT_S}
            )
        if len(positions) == limit:
            break
    return params.replace(search="", positions=positions, search_gaps=dict(gaps))


def count_selection(cluster: Cluster, resolved: MessageParameters) -> MessageCount:
    """Count the messages of a result of ``bind_selection``."""
    total = cluster.unmasked().browser().count(resolved.source, resolved.selection)
    total.search_gaps.update(resolved.search_gaps)
    return total


def preview_selection(
    row: models.Cluster, cluster: Cluster, resolved: MessageParameters
) -> Sequence[Message]:
    """Return the first messages of a counted selection, if the user may read them."""
    queue = (resolved.vhost, resolved.name)
    count = min(resolved.preview, resolved.count)
    rows = list[Message]()
    if count and row.allows(Access(reads=(Resource(queue),))):
        pages = (
            cluster.unmasked()
            .browser()
            .pages(queue, resolved.selection, count=count, max_bytes=PREVIEW_BYTES)
        )
        rows += islice((message for page in pages for message in page.messages), count)
    return row.masking.masker.mask_messages(queue, rows)


def describe_omissions(result: MessageCount | ScanPage) -> tuple[str, ...]:
    """Return sentences about the messages that could not be searched or read."""
    return describe_search_gaps(result.search_gaps) + ((describe_gaps(result.gaps),) if result.gaps else ())


def parse_headers(text: str) -> dict[str, str]:
    """Parse lines of ``name=value``. Raises ``ValueError`` for any other line."""
    headers: dict[str, str] = {}
    for line in filter(None, (line.strip() for line in text.splitlines())):
        name, equals, value = line.partition("=")
        if not equals or not name.strip():
            raise ValueError(_("a header filter must have the form name=value, not %s") % line[:80])
        if headers.setdefault(name.strip(), value.strip()) != value.strip():
            raise ValueError(_("the header %s has more than one value") % name.strip()[:80])
    return headers
