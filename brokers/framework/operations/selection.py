"""The parameters with which every operation selects messages, and their resolution in a plan."""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated, Any, ClassVar, Final, Self

from pydantic import ConfigDict, Field
from pydantic.fields import FieldInfo

from brokers.adapters.interfaces.browser import (
    ALL_CRITERIA,
    FORMAT_17_QUEUE_CRITERIA,
    MessageSelection,
    criteria_of,
)
from brokers.framework.operations.parameters import (
    Internal,
    JsonObject,
    Name,
    Names,
    NonNegativeInt,
    Positions,
    QueueParameters,
)
from brokers.text.translatable import gettext as _

PARAMETER_NAMES: Final = {name: name for name in sorted(ALL_CRITERIA)} | {
    "causes": "groups",
    "routing_key": "key",
    "until": "before",
}
"""The parameter for each criterion. In a redrive, ``routing_key`` and ``until`` already had other meanings."""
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
        default=[], description="Only messages with one of these states or outcomes, such as rejected."
    )
    consumer: Name = Field(
        default="", description="Only messages whose consumer's identity contains this text."
    )
    groups: Names = Field(default=[], description="Only the dead letters in the groups with these IDs.")
    since: UnixTime | None = Field(default=None, description="Only messages from this Unix time on.")
    before: UnixTime | None = Field(default=None, description="Only messages before this Unix time.")
    first: NonNegativeInt = Field(default=0, description="Only messages from this position on.")
    end: NonNegativeInt | None = Field(default=None, description="Only messages before this position.")
    positions: Positions | None = Field(default=None, description="Only the messages at these positions.")
    search: str = Field(default="", description="Only messages that match this search query.")
    key: Name = Field(default="", description="Only messages whose routing key matches this pattern.")
    headers: JsonObject = Field(default={}, description="Only messages with these header values.")
    cursor: Name = Field(
        default="", description="History to which the positions belong, from a message list."
    )
    snapshot: Name = Field(default="", description="Point in time of the outcomes, from a message list.")
    count: Internal[int] = Field(default=0, description="Number of selected messages.")
    preview: Internal[int] = Field(default=0, description="Number of messages to return with the plan.")
    search_gaps: Internal[dict[str, int]] = Field(
        default={}, description="Number of messages that could not be searched, by cause."
    )
    masking_rules: Internal[list[str]] = Field(
        default=[], description="Masking rules of the requesting user."
    )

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
        values |= {name: tuple(value) for name, value in values.items() if isinstance(value, list)}
        return MessageSelection(**values)

    @property
    def bound(self) -> dict[str, Any]:
        """The values that limit a repeated request to the messages of this plan."""
        return {name: value for name in ("end", "cursor", "snapshot") if (value := getattr(self, name))}

    @property
    def is_search(self) -> bool:
        return bool(self.search or self.headers)


class QueuedMessageParameters(MessageParameters):
    """Selects among the messages that are still in a queue."""

    criteria = ALL_CRITERIA - {"history"}
    released_criteria = FORMAT_17_QUEUE_CRITERIA

    until: NonNegativeInt | None = Field(default=None, description="The former name of end.")

    def with_selection(self, selection: MessageSelection) -> Self:
        return super().with_selection(selection).replace(until=selection.end)

    @property
    def selection(self) -> MessageSelection:
        ends = (end for end in (self.end, self.until) if end is not None)
        return replace(super().selection, end=min(ends, default=None))


def parse_headers(text: str) -> dict[str, str]:
    """Parse lines of ``name=value``. Raises ``ValueError`` for any other line."""
    headers = {}
    for line in filter(None, (line.strip() for line in text.splitlines())):
        name, equals, value = line.partition("=")
        if not equals or not name.strip():
            raise ValueError(_("a header filter must have the form name=value, not %s") % line[:80])
        headers[name.strip()] = value.strip()
    return headers
