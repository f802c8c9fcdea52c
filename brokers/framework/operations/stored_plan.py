"""The plan as it is stored with an operation, in ``Operation.plan``."""

from __future__ import annotations

from typing import Any, Self

from pydantic import Field, SkipValidation

from brokers.domain.counts import UNKNOWN, Accuracy, Count
from brokers.domain.effects import Action, Effect, Kind
from brokers.framework.operations.filters import Filter
from brokers.framework.operations.parameters import RiskType
from brokers.framework.operations.results import OmitIfNone, StoredModel


class Subject(StoredModel):
    vhost: str | None
    name: str | None


class StoredEffect(StoredModel):
    # A newer release can add actions and kinds. An unknown action needs the highest authority.
    action: SkipValidation[Action]
    kind: SkipValidation[Kind]
    subject: Subject
    count: int | None
    accuracy: Accuracy
    cause: str

    @classmethod
    def from_effect(cls, effect: Effect) -> Self:
        return cls(
            action=effect.action,
            kind=effect.kind,
            subject=Subject(vhost=effect.vhost, name=effect.name),
            count=effect.count.known_part if effect.count.is_known else None,
            accuracy=effect.count.accuracy,
            cause=effect.cause,
        )

    def to_effect(self) -> Effect:
        count = UNKNOWN if self.count is None else Count(self.count, self.accuracy)
        return Effect(self.action, self.kind, self.subject.vhost, self.subject.name, count, self.cause)


class StoredRisk(StoredModel):
    type: SkipValidation[RiskType]
    text: str


class StoredPlan(StoredModel):
    """The fields of a ``Plan``, and the user on whose behalf the operation runs."""

    effects: OmitIfNone[list[StoredEffect]] = None
    """None if 1.0.0rc1 or an earlier release stored the plan."""
    filters: list[Filter] = Field(default=[])
    lines: list[str] = Field(default=[])
    warnings: list[str] = Field(default=[])
    basis: dict[str, Any] = Field(default={})
    params: dict[str, Any] = Field(default={})
    refusal: str = ""
    risks: list[StoredRisk] = Field(default=[])
    authorized_by: OmitIfNone[tuple[int | None, int | None]] = None
    """The IDs of the user and the API token that started or last resumed the operation."""
