"""The cache of rendered table rows."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from brokers.framework.live import page
from tests.virtual_clock import VirtualClock


def test_unused_rows_are_evicted(monkeypatch: pytest.MonkeyPatch, virtual_clock: VirtualClock) -> None:
    cache = page.RowCache()
    rendered = list[str]()

    def render_template(template: str, context: dict[str, str]) -> str:
        rendered.append(context["queue"])
        return ""

    virtual_clock.freeze()
    monkeypatch.setattr(page, "render_to_string", render_template)
    for fraction, name in ((0, "deleted"), (0, "shown"), (0.9, "shown"), (0.9, "new"), (0, "shown")):
        virtual_clock.advance(fraction * page.ROW_IDLE_TIMEOUT_S)
        cache.render("row.html", {"cluster": SimpleNamespace(pk=1)}, "queue", name, name, None)
    assert rendered == ["deleted", "shown", "new"]
    assert len(cache) == 2
