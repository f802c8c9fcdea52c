"""The shovels and federation links of a RabbitMQ cluster."""

from __future__ import annotations

from typing import Any, Final

from brokers.adapters.health import Health
from brokers.framework.live.page import Page
from brokers.framework.live.state import State
from brokers.utils.authorization import VIEW

MAX_ROWS: Final = 500
"""Max number of shovels, and of federation links, on the page. Links that are down are listed first."""


class LinksPage(Page):
    permission = VIEW
    template = "topology/shovels/page.html"
    section = "topology"
    partials = ("topology/shovels/_links.html",)
    changes_with = ("health",)

    def context(self, state: State) -> dict[str, Any]:
        health = state.health or Health()
        return {
            "is_known": state.health is not None,
            "health": health,
            "max_rows": MAX_ROWS,
            "shovels_error": health.unreadable.get("shovels", ""),
            "federation_error": health.unreadable.get("federation", ""),
        }
