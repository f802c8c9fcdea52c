"""The import of the reports of commands that run without the console's database."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from brokers.embedded.engine import config
from mqconsole.audit.models import Event
from mqconsole.audit.tasks import export_audit_head


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("folder", "fields", "kind", "subject"),
    [
        (config.INVITATIONS, {}, "machines.invited", "mqconsole cluster invite"),
        (config.ROTATIONS, {"credential": "tls", "state": "started"}, "credentials.rotation-started", "tls"),
        (config.REMOVALS, {"nodes": ["a", "b"], "state": "finished"}, "machines.removal-finished", "a, b"),
        (
            config.SITE_OPERATIONS,
            {"operation": "standby-promote", "state": "done", "details": {"reason": "drill"}},
            "standby.command-done",
            "standby-promote",
        ),
        (config.RECOVERIES, {"lost": ["a"], "missing": ["queue q"]}, "machines.declared-lost", "a"),
    ],
)
def test_a_report_is_imported_once(
    settings: Any, tmp_path: Path, folder: str, fields: dict[str, object], kind: str, subject: str
) -> None:
    settings.MQ_HOME = tmp_path
    directory = config.ClusterConfig.reports_dir(tmp_path, folder)
    directory.mkdir(parents=True)
    (directory / "1000.json").write_text(json.dumps({"at": 1000, "who": "ada", "machine": "mq1", **fields}))

    export_audit_head()
    export_audit_head()

    assert Event.objects.get(kind=kind).subject == f"{subject} (1970-01-01 00:00:01 UTC)"
