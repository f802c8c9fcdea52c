"""Store the data and the stable names of a release: ``python -m tests.upgrade.create VERSION``.

The workload runs twice. The virtual host ``snapshot`` ends up in snapshots, and ``log`` only in log entries. The
nodes are killed at the end, with unacknowledged messages and wills outstanding. See docs/internals/releasing.md.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import socket
import sqlite3
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import ExitStack, closing
from io import StringIO
from pathlib import Path
from typing import Any, Final

import django
from django.core.management import call_command
from django.db import connections

from brokers.embedded.engine import RELEASE
from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.node.cluster.snapshots import METADATA_SNAPSHOT_ENTRIES, SNAPSHOT_DELAY_S
from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster
from tests.cluster.management_api import management_api
from tests.release_check.revisions import list_changed_files, run_git
from tests.upgrade import console
from tests.upgrade.releases import ENVIRONMENT, Manifest, Release, parse_version
from tests.upgrade.workload import Workload

PRIMARY_PORT = 9300
STANDBY_PORT = 9310
MQTT_PORT = 9320
"""Outside the ranges of the test harness, because each stored site keeps calling the other one at its old port."""
WORK_DIR: Final = Path("/tmp/mqconsole-test-data")  # noqa: S108  it is created exclusively
"""The audit log records the path of the backups, so the path must be the same on every machine."""
MAX_DATA_BYTES: Final = 500_000


def start_site(home: Path, port: int, digit: str, env: dict[str, str]) -> Cluster:
    """Start a new cluster of one node, whose secret consists only of ``digit``."""
    ClusterConfig.ensure(home, 1, port).secret_path.write_text(digit * 64 + "\n", encoding="ascii")
    return Cluster(home, 1, {"MQ_CLUSTER_NAME": home.name, **env}, port).start()


def run_standby_command(site: Cluster, *arguments: str) -> Any:
    command = [sys.executable, "manage.py", "standby", *arguments, "--json"]
    env = {**os.environ, "MQ_HOME": str(site.config.home)}
    return json.loads(
        subprocess.run(command, cwd=PROJECT_ROOT, env=env, stdout=subprocess.PIPE, check=True).stdout
    )


def list_snapshots(site: Cluster, vhost: str) -> list[bool]:
    """Return whether each Raft group of ``vhost`` is in a snapshot. The metadata group has an empty ``vhost``."""
    members = site.control.call("raft_members_here")
    return [
        member["snapshot_index"] >= (member["last_applied"] if vhost else METADATA_SNAPSHOT_ENTRIES)
        for member in members
        if member["vhost"] == vhost
    ]


def wait_for_snapshots(sites: tuple[Cluster, ...]) -> None:
    """Cause a snapshot of the primary's metadata, and wait for those of all queues."""
    with channel_on(sites[0], "node1") as channel:
        for _ in range(METADATA_SNAPSHOT_ENTRIES // 2):
            channel.exchange_declare("filler", durable=True)
            channel.exchange_delete("filler")
    sites[0].wait_for(lambda: list_snapshots(sites[0], "") == [True], "the metadata has a snapshot")
    sites[0].wait_for(
        lambda: all(set(list_snapshots(site, "snapshot")) == {True} for site in sites),
        "all queues have snapshots",
        3 * SNAPSHOT_DELAY_S,
    )


def write_data(root: Path) -> Manifest:
    """Create both sites in ``root``, and return the manifest. Django must use the primary's data directory."""
    from brokers.archiver.writer import Archiver
    from brokers.backup_storage.archive.store import ArchiveStore, Fence
    from brokers.backup_storage.keys import Keys
    from brokers.models import Archive
    from tests.archives import SETTINGS

    manifest: Manifest = defaultdict(list, cluster_format=NEWEST_FORMAT)
    with ExitStack() as clients, ExitStack() as running:
        primary = start_site(root / "primary", PRIMARY_PORT, "1", {"MQ_MQTT_PORT": str(MQTT_PORT)})
        running.callback(primary.close)
        standby = start_site(root / "standby", STANDBY_PORT, "2", {})
        running.callback(standby.close)
        run_standby_command(standby, "follow", run_standby_command(primary, "invite")["invitation"])
        api = running.enter_context(management_api(primary))
        primary.poll_interval_s = 0.25
        call_command("migrate", verbosity=0)

        first = Workload(primary, api, "snapshot", manifest, clients)
        first.declare()
        first.send_messages()
        first.use_mqtt(MQTT_PORT)
        console.fill(manifest)
        wait_for_snapshots((primary, standby))

        second = Workload(primary, api, "log", manifest, clients)
        second.declare()
        call_command("archive", "on", "--keep-days", "3650")
        archive = Archive.objects.get()
        # The archiver's own process would report the host name to the cluster.
        archiver = Archiver(
            archive.cluster.adapter(), archive.name, "local", Keys.load(), ArchiveStore(None), Fence(1)
        )
        running.callback(archiver.close)
        archiver.resume()

        def archive_everything() -> float:
            now = time.time()
            primary.wait_for(
                lambda: (archiver.write_round(SETTINGS).complete or 0) > now, "the archive is complete"
            )
            return archiver.write_round(SETTINGS).complete or 0.0

        archive_everything()  # The archive has the first messages in base snapshots, and the next ones as entries.
        second.send_messages()
        second.use_mqtt(MQTT_PORT)
        call_command("backup", "create", stdout=StringIO())
        manifest["backup"] = archive.cluster.backups.get().name
        manifest["archive"] = {"name": archive.name, "at": archive_everything()}
        kinds = ("pause-queue", "set-archive", "pause-queue", "backup")
        manifest["operations"] = [[kind, "done"] for kind in kinds]
        time.sleep(2)  # A recovery point within this time shows that the standby has everything.
        status = run_standby_command(standby, "status")
        assert status["promotable"], status
        assert not status["behind"], status
        assert status["recovery_point_s"] < 2, status
        assert set(list_snapshots(primary, "log")) == {False}, "too slow: the second run is in snapshots too"
        primary.kill("node1")
    connections.close_all()
    with closing(sqlite3.connect(root / "primary" / "console.sqlite3")) as database:
        database.execute("VACUUM")
    return manifest


def read_files(root: Path) -> dict[str, bytes]:
    """Return the files to store. Exit if one of them reveals the machine or contains a private key."""
    paths = (path for path in root.rglob("*") if path.is_file() and path.parent.name != "logs")
    files = {str(path.relative_to(root)): path.read_bytes() for path in paths}
    host = socket.gethostname()
    forbidden = [str(PROJECT_ROOT), f"{Path.home()}/", "PRIVATE KEY", f"@{host}", f'"{host}"']
    for name, content in files.items():
        written = content.rstrip(b"\0")
        if found := [text for text in forbidden if text.encode() in written]:
            raise SystemExit(f"{name} contains {found}, which must not be committed")
    return files


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.upgrade.create", description=__doc__)
    parser.add_argument("version", type=parse_version, help="such as 1.0.0 or 1.0.0rc1")
    parser.add_argument(
        "--replace", action="store_true", help="replace the data of a version that is not released"
    )
    options = parser.parse_args()
    release = Release(str(options.version))
    if release.folder.exists() and not options.replace:
        raise SystemExit(f"{release.folder} exists. The data of a published release must never change.")
    if release.version != RELEASE or list_changed_files(PROJECT_ROOT, "HEAD"):
        print(f"warning: for a release, first set RELEASE to {release.version} and commit", file=sys.stderr)
    for name in [name for name in os.environ if name.startswith(("MQ_", "RABBITMQ_", "DATABASE_", "REDIS_"))]:
        del os.environ[name]
    root = WORK_DIR
    root.mkdir(0o700)
    with ExitStack() as cleanup:
        cleanup.callback(shutil.rmtree, root)
        os.environ.update(
            ENVIRONMENT,
            MQ_LOG_LEVEL="warning",
            MQ_HOME=str(root / "primary"),
            DJANGO_SETTINGS_MODULE="mqconsole.settings",
        )
        django.setup()
        from tests.upgrade.interfaces import list_stable_names  # It imports models.

        names = sorted(list_stable_names())
        manifest = write_data(root)
        files = read_files(root)
    release.folder.mkdir(exist_ok=True)
    release.pack(files)
    release.write_manifest(manifest)
    (release.folder / "names.txt").write_text("\n".join([*names, ""]), encoding="utf-8")
    (release.folder / "commit").write_text(run_git(PROJECT_ROOT, "rev-parse", "HEAD"), encoding="ascii")
    size = (release.folder / "data.tar.xz").stat().st_size
    assert size < MAX_DATA_BYTES, f"the data has {size} bytes"
    print(f"stored {len(files)} files in {size} bytes, and {len(names)} stable names")


if __name__ == "__main__":
    main()
