"""A number of messages or objects that states how reliable it is."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Literal, NoReturn

Accuracy = Literal["exact", "estimated", "unknown"]


@dataclass(frozen=True, slots=True)
class Count:
    """An exact, estimated or unknown count. It has no truth value, so ``count or 0`` raises ``TypeError``."""

    known_part: int
    """The sum of everything that could be counted. It serves progress and texts, and never proves emptiness."""
    accuracy: Accuracy

    @classmethod
    def exact(cls, value: int | None) -> Count:
        return UNKNOWN if value is None else cls(value, "exact")

    @classmethod
    def estimated(cls, value: int | None) -> Count:
        return UNKNOWN if value is None else cls(value, "estimated")

    @classmethod
    def total(cls, counts: Iterable[Count]) -> Count:
        return sum(counts, ZERO)

    @property
    def is_known(self) -> bool:
        return self.accuracy != "unknown"

    @property
    def value(self) -> int | None:
        """The number to display or store, or None if it is unknown."""
        return self.known_part if self.is_known else None

    @property
    def may_be_positive(self) -> bool:
        """False only for a zero that is exact or estimated."""
        return self.value != 0

    @property
    def is_zero(self) -> bool:
        """True only for an exact count of zero."""
        return self == ZERO

    def __add__(self, other: Count) -> Count:
        """Return the sum, which is as reliable as the less reliable count."""
        accuracy = other.accuracy if self.accuracy == "exact" or not other.is_known else self.accuracy
        return Count(self.known_part + other.known_part, accuracy)

    def __bool__(self) -> NoReturn:
        raise TypeError(f"{self!r} has no truth value. Use is_zero or is_known.")


ZERO: Final = Count(0, "exact")
UNKNOWN: Final = Count(0, "unknown")
