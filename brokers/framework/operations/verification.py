"""Decides how an operation ends, after reading its outcome back from the cluster."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Final

from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.statistics import forbid_statistics
from brokers.domain.errors import ClusterError
from brokers.domain.runners import InFlight
from brokers.framework.operations.base import RETRYABLE_ERRORS, OperationType
from brokers.framework.operations.parameters import Parameters
from brokers.framework.operations.readback import FinalProblem
from brokers.framework.operations.results import Result
from brokers.models import Operation
from brokers.system import clock
from brokers.system.polling import Poller
from brokers.text.translatable import format_plural, join_texts
from brokers.text.translatable import gettext as _

RETRY_TIMEOUT_S: Final = 10.0
"""Time for which the verification is retried while the cluster is unavailable."""
POLL_INTERVAL_S: Final = 0.25
MAX_PROBLEMS_IN_SUMMARY: Final = 3


@dataclass(frozen=True, slots=True)
class Outcome:
    """The final state and result of a verified run, to be saved in the ``Operation`` fields of the same names."""

    state: Operation.State
    result: dict[str, Any]
    step: str = ""
    error: str = ""


@forbid_statistics()
def verify_outcome[P: Parameters, R: Result](
    kind: OperationType[P, R], cluster: Cluster, params: P, result: R
) -> Outcome:
    """Verify the ``result`` of a finished run. This is the only way for an operation to reach the state ``DONE``.

    All discrepancies are stored in ``result["problems"]``. They make the operation partial if its type allows
    that, and failed otherwise.
    """
    problems = _read_back(kind, cluster, params, result)
    if not problems:
        return Outcome(Operation.State.DONE, result.as_json(), kind.summary(result))
    stored = {**result.as_json(), "problems": problems}
    if kind.has_partial_success(params, result, problems):
        summary = join_texts(
            " ", (_("Partially completed."), kind.summary(result), *_truncate_problems(problems))
        )
        return Outcome(Operation.State.PARTIAL, stored, summary)
    return Outcome(Operation.State.FAILED, stored, error=join_texts(" ", _truncate_problems(problems)))


def with_duplicates(outcome: Outcome, operation: Operation) -> Outcome:
    """Add to the ``outcome`` of a background operation what its interruptions may have caused.

    ``result["possible_duplicates"]`` counts the copies that may be duplicates. In an unfinished operation,
    ``result["in_flight"]`` counts the messages that may have been published although no count includes them.
    """
    result = dict(outcome.result)
    sentences = []
    if duplicates := operation.possible_duplicates:
        result["possible_duplicates"] = duplicates
        sentences.append(
            format_plural(
                "After an interruption, up to %(count)s message may be a duplicate.",
                "After an interruption, up to %(count)s messages may be duplicates.",
                duplicates,
            )
        )
    if in_flight := InFlight.load(operation.in_flight).count:
        result["in_flight"] = in_flight
        sentences.append(
            format_plural(
                "Up to %(count)s more message may have reached its destination.",
                "Up to %(count)s more messages may have reached their destination.",
                in_flight,
            )
        )
    if not sentences:
        return outcome
    if outcome.error:
        return replace(outcome, result=result, error=join_texts(" ", (outcome.error, *sentences)))
    return replace(outcome, result=result, step=join_texts(" ", filter(None, (outcome.step, *sentences))))


def _read_back[P: Parameters, R: Result](
    kind: OperationType[P, R], cluster: Cluster, params: P, result: R
) -> list[str]:
    started = clock.monotonic()
    poller = Poller(POLL_INTERVAL_S)
    while True:
        try:
            problems = list(kind.verify_result(cluster, params, result))
            timeout = kind.verify_timeout_s
        except ClusterError as error:
            problems = [
                _("The result could not be verified (%s). Check the cluster before retrying.") % error
            ]
            timeout = RETRY_TIMEOUT_S if isinstance(error, RETRYABLE_ERRORS) else 0.0
        if (
            all(isinstance(problem, FinalProblem) for problem in problems)
            or clock.monotonic() - started >= timeout
        ):
            return problems
        poller.sleep()


def _truncate_problems(problems: list[str]) -> list[str]:
    if len(problems) <= MAX_PROBLEMS_IN_SUMMARY:
        return problems
    return [
        *problems[:MAX_PROBLEMS_IN_SUMMARY],
        format_plural(
            "There is %(count)s problem in total.", "There are %(count)s problems in total.", len(problems)
        ),
    ]
