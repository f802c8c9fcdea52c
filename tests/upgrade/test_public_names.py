"""The names that a release has published stay available (docs/reference/stability.md)."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import pytest
from django.db import connection

from brokers.embedded.engine import RELEASE
from brokers.embedded.engine.control.rows import Queue
from brokers.embedded.engine.control.statistics import list_statistics
from brokers.embedded.supervisor.child import PROJECT_ROOT
from brokers.system.environment import VARIABLES
from mqconsole import reference, stability
from tests.upgrade.interfaces import list_public_names
from tests.upgrade.releases import list_final_releases, list_releases, parse_version

DEPRECATED: Final[dict[str, str]] = {}
"""Lines of ``names.txt``, and the release whose changelog announced their removal."""
DEPRECATION_RELEASES: Final = 2
"""The number of feature releases in which a deprecated name still works."""


def can_be_removed(name: str) -> bool:
    if not stability.is_stable(name):
        return True
    features = {parse_version(release.version).release[:2] for release in list_final_releases()}
    return (
        name in DEPRECATED
        and sum(v >= parse_version(DEPRECATED[name]).release[:2] for v in features) >= DEPRECATION_RELEASES
    )


def test_no_published_name_is_removed() -> None:
    published = {
        name
        for release in list_releases()
        for name in (release.folder / "names.txt").read_text("utf-8").splitlines()
    }
    missing = sorted(name for name in published - list_public_names() if not can_be_removed(name))
    assert not missing, (
        f"restore {missing}, or deprecate them first (see docs/reference/stability.md and DEPRECATED)"
    )


def test_the_reference_lists_each_queue_statistic_by_its_exported_name() -> None:
    declared = {
        metric.name for statistic in list_statistics(Queue).values() for metric in statistic.prometheus
    }
    listed = re.findall(r"^\| `(\w+)`", "\n".join(reference.generate_prometheus_metrics()), re.MULTILINE)
    assert declared <= set(listed)


@pytest.mark.slow
@pytest.mark.django_db
def test_previous_release_can_use_the_migrated_tables() -> None:
    """Its processes still run during an upgrade. They select its columns, and insert rows without the new ones."""
    releases = list_releases()
    # Users may skip a pre-release, so it does not replace the final release before it.
    previous = releases[releases.index(list_final_releases()[-1]) :]
    with connection.cursor() as cursor:
        for table in (table for release in previous for table in release.read_manifest()["tables"]):
            columns = connection.introspection.get_table_description(cursor, table["name"])
            removed = set(table["columns"]) - {column.name for column in columns}
            assert not removed, f"keep {removed} in {table['name']} until a release no longer uses them"
            required = {column.name for column in columns if not column.null_ok and column.default is None}
            added = required - set(table["columns"])
            assert not added, f"give {added} in {table['name']} a db_default, or null=True"


def test_current_release_is_stored() -> None:
    newest = list_releases()[-1]
    assert parse_version(RELEASE) <= parse_version(newest.version), (
        f"run python -m tests.upgrade.create {RELEASE}"
    )
    assert re.fullmatch(r"[0-9a-f]{40}", newest.commit)


def test_only_recommended_names_are_stable() -> None:
    stable = {
        *(f"command cluster {action}" for action in ("start", "stop", "run", "status", "status --json")),
        *(f"variable MQ_{name}" for name in ("HOME", "NODES", "AMQP_PORT", "HTTP_PORT")),
        *(f"variable {name}" for name in ("MQ_ADMIN_PASSWORD", "MQ_SECRET_KEY", "DATABASE_URL", "REDIS_URL")),
        "command operate failover --name",
        "rabbitmq.conf frame_max",
        "rest GET /clusters",
    }
    previews = {
        "command adopt --check",
        "command operate break-demo --json",
        "command standby promote",
        "rabbitmqctl join_cluster",
        "rest GET /clusters/{cluster}/readiness",
        "variable MQ_FRAME_MAX",
    }
    assert stable | previews <= list_public_names()
    assert set(filter(stability.is_stable, {*stable, *previews, "variable MQ_DEBUG"})) == stable


def test_released_name_stays_stable_without_a_guide(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    names = {"1.0.0rc1": "variable MQ_EARLIER", "1.0.0": "variable MQ_RELEASED"}
    assert not any(map(stability.is_stable, names.values()))
    for version, name in names.items():
        (folder := tmp_path / "tests/data/releases" / version).mkdir(parents=True)
        (folder / "names.txt").write_text(name)
    monkeypatch.setattr(stability, "SOURCE_ROOT", tmp_path)
    monkeypatch.setattr(stability, "_read_frozen_names", stability._read_frozen_names.__wrapped__)
    assert list(filter(stability.is_stable, names.values())) == ["variable MQ_RELEASED"]


def test_reference_shows_the_status() -> None:
    page = "\n".join(reference.generate_operations())
    assert "(#failover) | stable |" in page
    assert "(#break-demo) | preview |" in page


def test_policy_lists_the_internal_variables() -> None:
    page = (PROJECT_ROOT / "docs/reference/stability.md").read_text(encoding="utf-8")
    listed = re.findall(r"MQ_\w+", page.partition("The internal variables are")[2].partition("\n\n")[0])
    assert set(listed) == {name for name, variable in VARIABLES.items() if variable.is_internal}
