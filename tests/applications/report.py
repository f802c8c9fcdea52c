"""The table of results, for the terminal and for the documentation."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

from tests.applications.judge import Outcome, Stall, missed_targets, void_reasons

PAGE: Final = Path(__file__).parents[2] / "docs/reference/applications.md"
RESULTS: Final = "results"
MACHINE_RESULTS: Final = "machine results"
"""The page has the comments ``<!-- NAME: start -->`` and ``<!-- NAME: end -->`` around each of these sections."""
COLUMNS: Final = ("Event", "Broker", "Jobs", "Lost", "Repeated", "Disconnections", "Unconfirmed", "Notes")
Results = Mapping[str, Mapping[str, Outcome]]
"""By broker and event."""


def format_table(results: Results) -> str:
    """Return a Markdown table of the outcomes by broker and event."""
    return _format_rows(results, COLUMNS, ["---:"] * 5 + ["---"], _format_cells)


def format_machine_tables(results: Results) -> str:
    """Return a table of the outcomes with the longest stall, and a table of each application's longest stall."""
    columns = (*COLUMNS[:2], "Longest stall", "Target", *COLUMNS[2:])
    summary = _format_rows(
        results,
        columns,
        ["---"] * 2 + ["---:"] * 5 + ["---"],
        lambda outcome: [*_format_longest_stall(outcome), *_format_cells(outcome)],
    )
    outcomes = next(iter(results.values()))
    events = [event for event, outcome in outcomes.items() if not _is_total_outage(outcome)]
    if not events:
        return summary
    names = list(outcomes[events[0]].tallies)
    stalls = _format_rows(
        select_events(results, events),
        (*COLUMNS[:2], *(f"`{name}`" for name in names)),
        ["---:"] * len(names),
        lambda outcome: [_format_stall(stall) for stall in _list_stalls(outcome).values()],
    )
    return f"{summary}\n\nThe longest stall of each application:\n\n{stalls}"


def select_events(results: Results, events: Sequence[str]) -> Results:
    return {broker: {event: outcomes[event] for event in events} for broker, outcomes in results.items()}


def _format_rows(
    results: Results,
    columns: Sequence[str],
    alignments: Sequence[str],
    format_cells: Callable[[Outcome], list[str]],
) -> str:
    rows = [columns, ("---", "---", *alignments)]
    for event in next(iter(results.values())):
        for index, (broker, outcomes) in enumerate(results.items()):
            label = "RabbitMQ" if broker == "rabbitmq" else broker
            rows.append(("" if index else f"`{event}`", label, *format_cells(outcomes[event])))
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def _is_total_outage(outcome: Outcome) -> bool:
    outage = outcome.period.outage
    return outage is not None and not outage.has_survivors


def _list_stalls(outcome: Outcome) -> dict[str, Stall | None]:
    is_void = bool(void_reasons(outcome))
    return {name: None if is_void else tally.longest_stall for name, tally in outcome.tallies.items()}


def _format_stall(stall: Stall | None) -> str:
    if stall is None:
        return "?"
    # Rounding down would show a missed target as equal to the target.
    return f"{'≥ ' if stall.is_lower_bound else ''}{math.ceil(round(stall.duration_s * 10, 3)) / 10:.1f} s"


def _format_longest_stall(outcome: Outcome) -> list[str]:
    """Return the stall of the worst application, and whether the target is met."""
    if _is_total_outage(outcome):
        return ["no survivors", ""]
    outage = outcome.period.outage
    stalls = {name: stall for name, stall in _list_stalls(outcome).items() if stall is not None}
    if outage is None or len(stalls) < len(outcome.tallies):
        return ["?", "?"]
    worst = max(stalls, key=lambda name: stalls[name].duration_s)
    verdict = "missed" if missed_targets(outcome) else "met"
    return [f"{_format_stall(stalls[worst])} ({worst})", f"{outage.stall_target_s:g} s: {verdict}"]


def _format_cells(outcome: Outcome) -> list[str]:
    if void_reasons(outcome):
        return [*["?"] * 5, "void"]
    tallies = outcome.tallies
    counts = [
        (tally.submitted, len(tally.lost), len(tally.repeated), len(tally.disconnections), tally.unconfirmed)
        for tally in tallies.values()
    ]
    unavoidable = 0 if outcome.period.outage else outcome.period.interrupted_jobs
    affected = {
        "lost": [name for name, tally in tallies.items() if tally.lost],
        "repeated": [name for name, tally in tallies.items() if len(tally.avoidable) > unavoidable],
        "stalled": sorted(outcome.period.stalled),
    }
    notes = "; ".join(f"{label}: {', '.join(names)}" for label, names in affected.items() if names)
    return [*(str(sum(column)) for column in zip(*counts, strict=True)), notes]


def replace_results(page: str, results: str, section: str = RESULTS) -> str:
    start, end = f"<!-- {section}: start -->", f"<!-- {section}: end -->"
    return f"{page[: page.index(start)]}{start}\n\n{results}\n\n{page[page.index(end) :]}"
