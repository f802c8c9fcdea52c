"""Renders an incident report as GitHub Flavored Markdown."""

from __future__ import annotations

import html
import math
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from django.utils.translation import gettext as _

from monitoring.incidents.report import IncidentReport, Table
from monitoring.timeseries.views.lines import SeriesLine

BARS: Final = "▁▂▃▄▅▆▇█"
MAX_BARS: Final = 30
_MARKUP: Final = re.compile(r"[\\`*_\[\]|~#$@{}]|:(?=//)|(?<=www)\.", re.IGNORECASE)
"""Inline markup, and the parts of a bare URL that turn it into a link."""


def escape(text: str) -> str:
    """Return ``text`` as one line without markup. The result is not safe at the start of a line."""
    printable = "".join(character if character.isprintable() else " " for character in text)
    return _MARKUP.sub(r"\\\g<0>", html.escape(printable, quote=False))


def markdown_lines(report: IncidentReport, summary: Mapping[str, str]) -> Iterator[str]:
    """Yield the lines of the document. Charts become text, so that the file needs no images."""
    yield from ("# " + _("Incident report"), "")
    yield from (f"- **{label}:** {escape(text)}" for label, text in summary.items())
    for limitation in report.limitations:
        yield from ("", f"> {limitation}")
    series = [
        (chart.title if line is chart.lines[0] else "", line.name, sparkline(line), line.mean, line.worst)
        for chart in report.charts
        for line in chart.lines
    ]
    headings = (_("Chart"), _("Series"), _("Trend"), _("Mean"), _("Extreme"))
    charts = Table(_("Charts"), headings, series, _("Each trend has its own scale. A dot means no data."))
    for table in (*report.tables, charts) if series else report.tables:
        yield from ("", f"## {table.title}")
        if table.note:
            yield from ("", table.note)
        if table.rows:
            yield from ("", *map(_row, (table.headings, ["---"] * len(table.headings), *table.rows)))


def _row(cells: Iterable[str]) -> str:
    return f"| {' | '.join(map(escape, cells))} |"


def sparkline(line: SeriesLine) -> str:
    """Draw the extremes of a series as up to ``MAX_BARS`` characters, on a scale from zero."""
    values = line.points.worst
    pick = max if line.metric.worst == "max" else min
    step = math.ceil(len(values) / MAX_BARS)
    top = max(abs(value or 0) for value in values) or 1
    groups = (
        [value for value in values[at : at + step] if value is not None] for at in range(0, len(values), step)
    )
    return "".join(
        BARS[round(abs(pick(group)) / top * (len(BARS) - 1))] if group else "·" for group in groups
    )
