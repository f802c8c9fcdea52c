"""The runs of real applications that ``tests.applications.alerting`` has recorded."""

from __future__ import annotations

from typing import Final

from tests.applications.incidents import INCIDENTS
from tests.applications.recordings import DURATIONS_S, WARM_UP_S
from tests.console.alerts.catalog.entry import Entry, Expected


def _create_entry(recording: str, vhost: str, description: str, *expected: Expected) -> Entry:
    return Entry(
        vhost, description, "Recorded", expected, recording=recording, start_s=-WARM_UP_S,
        end_s=DURATIONS_S[recording], step_s=15, brokers=["embedded"],
    )  # fmt: skip


ENTRIES: Final = (
    *(
        _create_entry(
            "incidents", item.id, str(item.fault.__doc__),
            Expected(item.rule, item.cause, item.action, at_s=item.delay_s),
        )
        for item in INCIDENTS
    ),
    _create_entry(
        "healthy", "healthy",
        "Seven applications run for 30 minutes, with retries, delays, a deployment and a burst."
    ),
)  # fmt: skip
