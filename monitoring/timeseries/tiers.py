"""The storage tiers of metrics: their resolution, block length and retention."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Tier:
    """A storage resolution: each value covers ``step`` seconds, and each database row up to ``length`` seconds."""

    step: int
    length: int
    retention_rule: str
    """The name of the rule in ``brokers.features.retention.operations``."""

    @property
    def slots(self) -> int:
        """The number of values per metric in a full storage block."""
        return self.length // self.step

    def floor(self, at: float) -> int:
        """Return the start time of the storage block that contains ``at``."""
        return int(at // self.length) * self.length


TIERS: Final = (
    Tier(1, 60, "samples_1s"),
    Tier(10, 900, "samples_10s"),
    Tier(60, 10_800, "samples_1m"),
    Tier(600, 86_400, "samples_10m"),
)
"""The storage resolutions, finest first. Each block length is a multiple of the previous one."""


def tier_index_for(step: float) -> int:
    """Return the index in ``TIERS`` of the coarsest tier whose step is at most ``step``."""
    return max((index for index, tier in enumerate(TIERS) if tier.step <= step), default=0)
