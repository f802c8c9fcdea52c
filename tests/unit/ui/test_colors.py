"""Each metric has one color, and the series of a chart have different colors."""

from __future__ import annotations

import re

import pytest

from brokers.framework.live.colors import METRIC_COLORS, Color, metric_color, series_colors
from monitoring.timeseries.views.subject_charts import NODE_CHARTS, QUEUE_CHARTS
from mqconsole import paths


@pytest.mark.parametrize("metrics", [*QUEUE_CHARTS, *NODE_CHARTS], ids="+".join)
def test_built_in_charts_show_each_metric_in_its_own_color(metrics: tuple[str, ...]) -> None:
    assert series_colors(metrics) == [metric_color(metric) for metric in metrics], (
        "two metrics of this chart have the same color: add them to METRIC_COLORS"
    )


def test_color_does_not_depend_on_the_position_in_the_chart() -> None:
    assert series_colors(["ready", "unacked"]) == series_colors(["unacked", "ready"])[::-1]


def test_further_subjects_get_unused_colors() -> None:
    colors = series_colors(["ready", "unacked"] * 10)
    assert colors[:2] == [METRIC_COLORS["ready"], METRIC_COLORS["unacked"]]
    assert set(colors[: len(Color)]) == set(Color)


def test_unlisted_metrics_are_never_red() -> None:
    assert {metric_color(f"metric_{number}") for number in range(200)} == set(Color) - {Color.RED}


def test_stylesheet_defines_every_color() -> None:
    css = (paths.STATIC_DIR / "css" / "components" / "chart.css").read_text(encoding="utf-8")
    assert set(re.findall(r"\.(series-\d+) \{", css)) == set(Color)


def test_templates_do_not_choose_colors() -> None:
    color_class = re.compile(r"\b(?:series-\d+|line-(?!bad|missed)[a-z]+)(?=[\"{ ])")
    templates = (paths.STATIC_DIR.parent / "templates").rglob("*.html")
    offenders = [path for path in templates if color_class.search(path.read_text(encoding="utf-8"))]
    assert offenders == [], "use the metric_color filter"
