"""Draws SVG charts for the results of a sweep."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Final

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter, LogLocator, NullFormatter

from tests.bench.results import COMPILED, INTERPRETED, LABELS, RABBITMQ, Result

STYLES: Final = {COMPILED: ("#0072b2", "o"), INTERPRETED: ("#009e73", "^"), RABBITMQ: ("#d55e00", "s")}
"""The color and the marker of each broker. The colors remain distinct with color blindness."""
LATENCIES: Final = (("confirm_p50_ms", "median", "-"), ("confirm_p99_ms", "p99", "--"))


def draw(title: str, points: dict[int, Result], path: Path) -> None:
    """Write the plots to ``path``. The same results always give the same file."""
    figure = Figure(figsize=(9, 3.8), layout="constrained")
    throughput, latency = figure.subplots(1, 2)
    for subject in STYLES:
        _draw_series(throughput, points, subject, "rate", LABELS[subject], "-")
        for metric, name, line in LATENCIES:
            _draw_series(latency, points, subject, metric, f"{LABELS[subject]}, {name}", line)
    _finish(throughput, points, title, "Messages/s (higher is better)")
    _finish(latency, points, title, "Confirm latency in ms (lower is better)")
    legend = dict(zip(*latency.get_legend_handles_labels()[::-1], strict=True))
    figure.legend(legend.values(), legend, loc="outside lower center", ncols=3, frameon=False)
    save(figure, path)


def save(figure: Figure, path: Path) -> None:
    """Write ``figure`` to ``path``. The same figure always gives the same file."""
    with matplotlib.rc_context({"svg.fonttype": "none", "svg.hashsalt": "bench"}):
        # The opaque background keeps the plot readable on dark pages.
        figure.savefig(path, facecolor="white", metadata={"Date": None, "Creator": None})


def _draw_series(
    axes: Axes, points: dict[int, Result], subject: str, metric: str, label: str, line: str
) -> None:
    values = [result.median(subject, metric) or math.nan for result in points.values()]
    if not all(map(math.isnan, values)):
        color, marker = STYLES[subject]
        axes.plot(list(points), values, color=color, marker=marker, markersize=4, linestyle=line, label=label)


def _finish(axes: Axes, points: dict[int, Result], x_label: str, title: str) -> None:
    if axes.lines:
        low, high = axes.dataLim.intervaly
        axes.set(yscale="log", ylim=(low / 3, high * 1.5))
        axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5) if high < 100 * low else (1,)))
    axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:,.10g}"))
    axes.yaxis.set_minor_formatter(NullFormatter())
    for row, (subject, (color, _)) in enumerate(STYLES.items()):
        if failed := [point for point, result in points.items() if result.error(subject)]:
            # A failure has no value, so its marker is placed at a fixed height near the axis.
            heights = [0.04 + 0.06 * row] * len(failed)
            label = f"{LABELS[subject]} has no result"
            position = axes.get_xaxis_transform()
            axes.plot(failed, heights, "X", color=color, markersize=9, transform=position, label=label)
    if max(points) > 10 * min(points):
        axes.set_xscale("log")
    axes.set_xticks(list(points), [f"{point:,}" for point in points], fontsize=9)
    axes.tick_params(which="minor", bottom=False)
    axes.set_xlabel(x_label)
    axes.set_title(title, fontsize=11)
    axes.grid(alpha=0.3)
