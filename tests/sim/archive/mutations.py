"""Planted bugs that the archiver once had. A few runs must be enough to detect each of them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from brokers.archiver import writer
from brokers.backup_storage.archive import coverage, manifest_writer, recovery, scan
from brokers.backup_storage.archive.store import ArchiveStore
from brokers.backup_storage.store import Store
from brokers.embedded.engine.node.queues import replicas
from tests.sim.system.machine import patch_attributes

BUGS: dict[str, Callable[[], None]] = {}


def bug(plant: Callable[[], None]) -> Callable[[], None]:
    """Register a bug under its function name."""
    BUGS[plant.__name__] = plant
    return plant


@bug
def history_is_identified_by_index() -> None:
    for module in (replicas, writer, recovery):
        patch_attributes(module, {"extend_checksum": lambda checksum, entry: 0})


@bug
def store_has_no_identity() -> None:
    patch_attributes(ArchiveStore, {"_create_folders": Store._create_folders, "check_fence": lambda *_: None})
    patch_attributes(manifest_writer.ManifestWriter, {"check_head": lambda manifest: None})


@bug
def outages_are_not_recorded() -> None:
    def advance(*arguments: Any) -> tuple[coverage.Gap, ...]:
        gaps = coverage.advance(*arguments)
        return tuple(replace(gap, end=gap.start) if gap.reason == "outage" else gap for gap in gaps)

    patch_attributes(manifest_writer, {"advance": advance})


@bug
def files_are_not_checked() -> None:
    patch_attributes(scan.IntegrityScan, {"check": lambda scan: None})
