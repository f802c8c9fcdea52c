"""The table of results, for the terminal and for the documentation."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from tests.applications.judge import Outcome, void_reasons

PAGE: Final = Path(__file__).parents[2] / "docs/reference/applications.md"
START: Final = "<!-- results: start -->"
END: Final = "<!-- results: end -->"
COLUMNS: Final = ("Event", "Broker", "Jobs", "Lost", "Repeated", "Disconnections", "Unconfirmed", "Notes")


def format_table(results: Mapping[str, Mapping[str, Outcome]]) -> str:
    """Return a Markdown table of the outcomes by broker and event."""
    rows: list[tuple[str, ...]] = [COLUMNS, ("---", "---", *["---:"] * 5, "---")]
    for event in next(iter(results.values())):
        for index, (broker, outcomes) in enumerate(results.items()):
            label = "RabbitMQ" if broker == "rabbitmq" else broker
            rows.append(("" if index else f"`{event}`", label, *_format_cells(outcomes[event])))
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def _format_cells(outcome: Outcome) -> list[str]:
    if void_reasons(outcome):
        return [*["?"] * 5, "void"]
    tallies = outcome.tallies
    counts = [
        (tally.submitted, len(tally.lost), len(tally.repeated), len(tally.disconnections), tally.unconfirmed)
        for tally in tallies.values()
    ]
    affected = {
        "lost": [name for name, tally in tallies.items() if tally.lost],
        "repeated": [
            name for name, tally in tallies.items() if len(tally.repeated) > outcome.period.interrupted_jobs
        ],
        "stalled": sorted(outcome.period.stalled),
    }
    notes = "; ".join(f"{label}: {', '.join(names)}" for label, names in affected.items() if names)
    return [*(str(sum(column)) for column in zip(*counts, strict=True)), notes]


def replace_results(page: str, results: str) -> str:
    return f"{page[: page.index(START)]}{START}\n\n{results}\n\n{page[page.index(END) :]}"
