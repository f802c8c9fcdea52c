"""Ways in which an operation could damage messages. The framework refuses a plan until its risks are accepted."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from brokers.adapters.republishing import Alteration, describe_alteration
from brokers.framework.operations.parameters import Parameters, RiskType
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_noop, join_texts

RISK_LABELS: Final[Mapping[RiskType, str]] = {
    "loss": gettext_noop("I accept that messages can be lost"),
    "reordering": gettext_noop("I accept that messages can be reordered"),
    "alteration": gettext_noop("I accept that messages can be altered"),
    "duplication": gettext_noop("I accept that messages can be duplicated"),
}
"""The labels of the checkboxes in a dialog."""

MAX_RISKS_IN_REFUSAL: Final = 10


@dataclass(frozen=True, slots=True)
class Risk:
    """One way in which messages could be damaged. ``text`` names the queue, the cause and the remedy."""

    type: RiskType
    text: str


def types_of(risks: Iterable[Risk]) -> list[RiskType]:
    """Return the distinct types of ``risks``, the most severe first."""
    present = {risk.type for risk in risks}
    return [risk_type for risk_type in RISK_LABELS if risk_type in present]


def risks_of_alterations(counts: Mapping[Alteration, int]) -> tuple[Risk, ...]:
    """Return a ``Risk`` for each way in which messages would be altered. ``counts`` has the messages affected."""
    return tuple(
        Risk("alteration", describe_alteration(alteration, count))
        for alteration, count in counts.items()
        if count
    )


def is_accepted(risk_type: RiskType, params: Parameters) -> bool:
    return risk_type in params.accept_risks


def risk_refusal(risks: Iterable[Risk], params: Parameters) -> str:
    """Return the reason to refuse the ``risks`` that ``params.accept_risks`` does not cover, or ``""``."""
    unaccepted = [risk for risk in risks if not is_accepted(risk.type, params)]
    if not unaccepted:
        return ""
    sentences = [risk.text for risk in unaccepted[:MAX_RISKS_IN_REFUSAL]]
    if len(unaccepted) > MAX_RISKS_IN_REFUSAL:
        sentences.append(_("More risks are listed in the plan: %d.") % (len(unaccepted) - len(sentences)))
    options = " ".join(f"--accept-risk {risk_type}" for risk_type in types_of(unaccepted))
    advice = _("To proceed anyway, pass %s (in the API: accept_risks).") % options
    return join_texts(" ", (*sentences, advice))
