"""A new cluster restores the backup and the archive of every stored release."""

from __future__ import annotations

import shutil
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.cluster.clients import channel_on
from tests.upgrade import broker
from tests.upgrade.releases import ENVIRONMENT, Release, assert_matches, list_releases
from tests.upgrade.test_stored_data import run_python, running

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("release", list_releases(), ids=lambda release: release.version)
@pytest.mark.parametrize("source", ["backup", "archive"])
def test_restore_into_a_new_cluster(
    release: Release, source: str, tmp_path: Path, migrated: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in ENVIRONMENT.items():
        monkeypatch.setenv(name, value)
    home = release.unpack(tmp_path) / "primary"
    manifest = release.read_manifest()
    monkeypatch.setenv("MQ_BACKUPS", str(home / "backups"))
    archive = manifest["archive"]
    at = datetime.fromtimestamp(archive["at"], UTC).isoformat()
    origin = [manifest["backup"]] if source == "backup" else ["--archive", archive["name"], "--at", at]
    with running(home.with_name("new")) as (cluster, _):
        shutil.copy(migrated, cluster.config.home / "console.sqlite3")
        for command in (["backup", "scan"], ["restore", *origin]):
            result = run_python(cluster.config.home, "manage.py", *command)
            assert result.returncode == 0, result.stdout + result.stderr
        broker.check_definitions(cluster, manifest)
        for queue in manifest["queues"]:
            with channel_on(cluster, "node1", vhost=queue["vhost"]) as channel:
                count = channel.queue_declare(queue["name"], passive=True).method.message_count
            # The count of a declaration omits the scheduled messages.
            if scheduled := queue.get("scheduled", 0):
                broker.wait_for_scheduled(cluster, queue)
            assert_matches(count, len(queue["messages"]) - scheduled, queue["name"])
