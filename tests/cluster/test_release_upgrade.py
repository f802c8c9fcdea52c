"""Upgrade two sites from the previous release under traffic (docs/getting-started/install.md#upgrading).

Every machine runs the real supervisor, node and archiver of its release. The extended tests also run the console
and the management API.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from itertools import chain, takewhile
from pathlib import Path

import pytest

from brokers.embedded.engine import __version__
from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.cluster.machines import Machine, Machines, require_namespaces
from tests.cluster.upgrade_clients import Clients, assert_received
from tests.cluster.upgrade_sites import Sites, SitesWithConsole
from tests.timeouts import until
from tests.upgrade.releases import ENVIRONMENT, find_previous_release

RELEASE_FORMAT = find_previous_release().cluster_format
with_console = pytest.mark.parametrize("sites", [SitesWithConsole], ids=["console"], indirect=True)


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    require_namespaces()
    return find_previous_release().check_out(tmp_path_factory.mktemp("release"))


@pytest.fixture
def sites(
    release: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> Iterator[Sites]:
    monkeypatch.setenv("MQ_BACKUP_KEY", ENVIRONMENT["MQ_BACKUP_KEY"])
    with Machines(tmp_path, 4) as machines:
        sites = getattr(request, "param", Sites)(machines.all, release, tmp_path / "backups")
        try:
            sites.start()
            yield sites
        finally:
            for machine in machines.all:  # The machines' disks are deleted.
                if (machine.home / "logs").exists():
                    shutil.copytree(machine.home / "logs", tmp_path / "logs" / machine.address)
            print(f"The logs are in {tmp_path / 'logs'}")


@pytest.fixture
def clients(sites: Sites) -> Iterator[Clients]:
    clients = Clients(sites.primary)
    clients.start()
    yield clients
    clients.stop()


def read_cluster_files(machine: Machine) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in (machine.home / "cluster").rglob("*") if path.is_file()}


def restart(sites: Sites, clients: Clients, machine: Machine, source: Path) -> None:
    """Restart a machine of sites in which at least one node still runs the release, or is about to."""
    clients.wait_for_progress()
    assert sites.read_formats() == {RELEASE_FORMAT}, "the format was raised too early"
    sites.restart(machine, source)


def check_guarantees(sites: Sites, clients: Clients) -> None:
    clients.check_guarantees(sites)
    assert sites.list_logged_faults() == []


def wait_for_new_format(sites: Sites) -> None:
    until(lambda: sites.read_formats() == {NEWEST_FORMAT}, "both sites use the new format")


def test_upgrade_with_the_standby_first_and_a_crash(release: Path, sites: Sites, clients: Clients) -> None:
    clients.wait_for_progress()
    confirmed_by_release = clients.list_confirmed()
    archived_by_release = sites.wait_until_archived()
    restart(sites, clients, sites.standby, PROJECT_ROOT)
    prompts = sites.read_prompts()
    restart(sites, clients, upgraded := next(prompts), PROJECT_ROOT)

    # The upgraded machine crashes, and is rolled back: the release recovers a log that this code has written.
    waiting = next(prompts)
    clients.wait_for_progress()
    upgraded.halt()
    restart(sites, clients, upgraded, release)
    sites.wait_for_replicas()
    restart(sites, clients, upgraded, PROJECT_ROOT)
    sites.wait_for_replicas()

    for machine in chain([waiting], prompts):
        restart(sites, clients, machine, PROJECT_ROOT)
    assert sites.read_versions() == {__version__}
    wait_for_new_format(sites)
    check_guarantees(sites, clients)
    ledger = sites.recover(archived_by_release)["ledger"]
    assert_received(confirmed_by_release["ledger"], ledger, "the release's part of the archive")

    # Rollback is possible as long as the format is the release's.
    upgraded.stop()
    files = read_cluster_files(upgraded)
    sites.install(upgraded, release)
    if RELEASE_FORMAT == NEWEST_FORMAT:
        upgraded.run_nodes()
    else:
        with pytest.raises(AssertionError, match=f"has format {NEWEST_FORMAT}, but"):
            upgraded.run_nodes()
        assert read_cluster_files(upgraded) == files


@pytest.mark.slow
@with_console
def test_upgrade_with_the_primary_first(sites: SitesWithConsole, clients: Clients) -> None:
    """The console's machine is last, so its new console finishes the operation that the old one has started."""
    sites.start_upgrade()
    for index, machine in enumerate(sites.read_prompts()):
        if index == 1:
            sites.kill_node(machine)  # It still runs the release, and the previous machine runs this code.
        restart(sites, clients, machine, PROJECT_ROOT)
    assert sites.read_versions() == {__version__}
    sites.wait_until_replicated()
    restart(sites, clients, sites.standby, PROJECT_ROOT)
    wait_for_new_format(sites)
    check_guarantees(sites, clients)


@pytest.mark.slow
@with_console
def test_rollback_before_the_last_machine(release: Path, sites: SitesWithConsole, clients: Clients) -> None:
    (old_version,) = sites.read_versions()
    sites.start_upgrade()
    for machine in takewhile(lambda machine: machine is not sites.first, sites.read_prompts()):
        restart(sites, clients, machine, PROJECT_ROOT)
    assert sites.read_versions() == {old_version, __version__}
    sites.cancel_upgrade()
    sites.check_management_api()
    sites.start_upgrade(old_version)
    for machine in sites.read_prompts():
        restart(sites, clients, machine, release)
    assert sites.read_versions() == {old_version}
    check_guarantees(sites, clients)
    assert sites.read_formats() == {RELEASE_FORMAT}
