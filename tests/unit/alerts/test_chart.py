"""The alert chart: gaps in the curve, the threshold line and annotations."""

from __future__ import annotations

from brokers.framework.live.charts import HEIGHT, WIDTH, Annotation
from monitoring.alerts.views.chart import draw


def test_no_chart_without_data() -> None:
    assert draw((), (), 0.0, 10.0) is None
    assert draw((1.0, 2.0), (None, None), 0.0, 10.0) is None
    assert draw((1.0,), (1.0,), 10.0, 10.0) is None


def test_gaps_interrupt_the_curve() -> None:
    chart = draw((0.0, 1.0, 2.0, 3.0, 4.0), (1.0, 2.0, None, 4.0, 4.0), 0.0, 4.0)
    assert chart is not None
    assert [len(piece.split()) for piece in chart.segments] == [2, 2]
    assert chart.segments[0].startswith("0.0,")
    assert chart.segments[1].split()[-1].startswith(f"{WIDTH:.1f},")


def test_threshold_is_always_within_chart() -> None:
    chart = draw((0.0, 4.0), (1.0, 2.0), 0.0, 4.0, threshold=100.0)
    assert chart is not None
    assert chart.threshold is not None
    assert 0 < chart.threshold < 0.1 * HEIGHT
    assert chart.top == 110
    low = draw((0.0, 4.0), (0.0, 0.0), 0.0, 4.0, threshold=0.0)
    assert low is not None
    assert low.threshold == HEIGHT


def test_annotations_outside_time_range_are_omitted() -> None:
    moments = [Annotation(-1.0, "before"), Annotation(2.0, "within", tone="bad"), Annotation(5.0, "after")]
    chart = draw((0.0, 4.0), (1.0, 2.0), 0.0, 4.0, annotations=moments)
    assert chart is not None
    assert [(annotation.text, annotation.x) for annotation in chart.annotations] == [("within", WIDTH / 2)]
