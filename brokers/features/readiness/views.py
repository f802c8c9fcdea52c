"""The Recovery readiness page."""

from __future__ import annotations

from typing import Any, Final

from django.utils.translation import gettext_lazy as _

from brokers.features.readiness.assessment import assess, rank_fixes
from brokers.features.readiness.collection import collect_facts
from brokers.framework.live.page import PollingPage
from brokers.framework.live.state import State
from brokers.framework.permissions.authorization import VIEW

SCENARIO_TITLES: Final = {
    "process": _("Process loss"),
    "disk": _("Disk loss"),
    "machine": _("Machine loss"),
    "zone": _("Zone loss"),
    "site": _("Site loss"),
    "purge": _("Accidental purge"),
}
METHOD_LABELS: Final = {
    "failover": _("automatic failover"),
    "restart": _("restart the node"),
    "replay": _("replay the history"),
    "standby": _("promote the standby"),
    "archive": _("restore from the archive"),
    "backup": _("restore the latest backup"),
    "forced-recovery": _("forced recovery from the remaining replicas"),
    "none": _("no complete copy"),
}


class ReadinessPage(PollingPage):
    permission = VIEW
    section = "readiness"
    template = "readiness/page.html"
    partials = ("readiness/_answers.html",)
    poll_interval_s = 5.0  # Each poll reads the backup store.

    def context(self, state: State) -> dict[str, Any]:
        result = self.query_cluster("readiness", lambda: assess(collect_facts(self.cluster)))
        answers = result.value or ()
        rows = [
            (answer, SCENARIO_TITLES[answer.scenario], METHOD_LABELS[answer.method]) for answer in answers
        ]
        fixes = [(fix, [SCENARIO_TITLES[name] for name in names]) for fix, names in rank_fixes(answers)]
        return {**result.as_context(), "rows": rows, "fixes": fixes}
