"""The archiver process. One runs on each machine, and the one that holds the cluster's lease writes the archive.

It uses neither the console's settings nor its database. See docs/design/recovery.md#archive.
"""

from __future__ import annotations

import logging
import secrets
import socket
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

from brokers.adapters.control.logs import ARCHIVER_LEASE_S, ArchiveConfig, ArchiverReport, ArchiveState
from brokers.adapters.interfaces.cluster import Cluster
from brokers.archiver.writer import Archiver, ArchiveSettings
from brokers.backup_storage.archive.manifest_writer import verify_archive_identity
from brokers.backup_storage.archive.store import ArchiveStore, Fence, NodeDisk
from brokers.backup_storage.errors import BackupError, StoreFull
from brokers.backup_storage.keys import Keys
from brokers.domain.errors import ClusterError
from brokers.system import clock
from brokers.system.environment import env
from brokers.text.translatable import gettext as _
from brokers.text.translatable import serialize

logger = logging.getLogger(__name__)

ROUND_INTERVAL_S: Final = 2.0
"""Interval between archiving rounds, and before a retry after an error."""
HEARTBEAT_INTERVAL_S: Final = 0.5
STORE_CHECK_INTERVAL_S: Final = 3 * ARCHIVER_LEASE_S
"""Interval at which a waiting archiver checks the store. A failed writer loses its lease before its next check."""
MAX_ROUND_S: Final = 600.0
"""After this time the writer is considered hung, and another archiver may take over."""


class ArchiverService:
    """Sends heartbeats and writes rounds in separate threads, because a round can outlast the lease."""

    def __init__(self, cluster: Cluster, home: Path, read_node_disk: Callable[[], NodeDisk]) -> None:
        self._cluster = cluster
        self._home = home
        self._read_node_disk = read_node_disk
        self._report = ArchiverReport(secrets.token_hex(8), socket.gethostname())
        self._state: tuple[ArchiveState, float] = ArchiveState(None, 0, is_writable=False), 0.0
        """The response to the last heartbeat, and the monotonic time at which that was sent."""
        self._archiver: Archiver | None = None
        self._target: tuple[str, str, int] | None = None
        """The archive's name and store, and the site's epoch. An ``Archiver`` serves only one."""
        self._step_started_at = clock.monotonic()
        self._next_check_at = 0.0

    def run(self, stop: threading.Event) -> None:
        """Return once ``stop`` is set, or after an unexpected exception has ended the writing thread."""
        worker = threading.Thread(target=self._work, args=(stop,), name="rounds", daemon=True)
        worker.start()
        while worker.is_alive():
            is_hung = clock.monotonic() - self._step_started_at > MAX_ROUND_S
            self._send_heartbeat(replace(self._report, is_ready=self._report.is_ready and not is_hung))
            worker.join(HEARTBEAT_INTERVAL_S)
        self._send_heartbeat(replace(self._report, is_ready=False, is_stopping=True))

    def _send_heartbeat(self, report: ArchiverReport) -> None:
        sent_at = clock.monotonic()
        try:
            self._state = self._cluster.logs().send_heartbeat(report), sent_at
        except ClusterError as error:
            if sent_at - self._state[1] > ARCHIVER_LEASE_S:
                logger.warning("the archiver cannot reach the cluster: %s", error)

    def _work(self, stop: threading.Event) -> None:
        try:
            while not stop.is_set():
                self._step_started_at = clock.monotonic()
                try:
                    interval_s = self._step()
                except ClusterError as error:
                    self._record_failure(error)
                    interval_s = ROUND_INTERVAL_S
                stop.wait(max(0.0, interval_s - (clock.monotonic() - self._step_started_at)))
        finally:
            self._close()

    def _record_failure(self, error: ClusterError) -> None:
        report = self._report
        problem = serialize(str(error))
        if problem != report.problem:
            logger.warning("cannot write the archive: %s", error)
        # One failed round is retried here, because a change of the writer takes longer.
        is_ready = report.is_ready and not report.problem and self._archiver is not None
        # Another writer would start the pruning again, which alone can free the space.
        is_ready |= isinstance(error, StoreFull) and self._archiver is not None and self._archiver.is_pruning
        self._report = replace(report, problem=problem, is_ready=is_ready)
        self._next_check_at = clock.monotonic() + STORE_CHECK_INTERVAL_S

    def _step(self) -> float:
        """Write a round, or check that this machine could. Return the interval until the next step."""
        state, sent_at = self._state
        config = state.config
        token = self._report.token
        if config is None or not state.is_archiving:
            self._close()
            return HEARTBEAT_INTERVAL_S
        if self._target != (target := (config.name, config.store, state.epoch)):
            self._close()
            self._target = target
            self._next_check_at = 0.0
            self._report = replace(self._report, name=config.name)
        if state.writer != token:
            self._close()
            if clock.monotonic() >= self._next_check_at:
                verify_archive_identity(*self._open_store(config), config.name)
                self._report = replace(self._report, is_ready=True, problem="")
                self._next_check_at = clock.monotonic() + STORE_CHECK_INTERVAL_S
            return HEARTBEAT_INTERVAL_S
        if clock.monotonic() - sent_at > ARCHIVER_LEASE_S:
            return HEARTBEAT_INTERVAL_S  # Base snapshots continue. The fence stops them if the lease is lost.
        if self._archiver is None:
            store, keys = self._open_store(config)
            store.node_disk = self._read_node_disk()
            fence = Fence(state.epoch, token)
            self._archiver = Archiver(self._cluster, config.name, config.cluster_name, keys, store, fence)
            logger.info("this machine writes archive %s in %s", config.name, store.url)
            self._archiver.resume(state.last_known_round)
        settings = ArchiveSettings(config.base_hours * 3600.0, config.keep_days * 86_400.0)
        head = self._archiver.write_round(settings)
        problem = self._archiver.problem and serialize(self._archiver.problem)
        self._report = replace(self._report, is_ready=True, problem=problem, round=head.round)
        return 0.0 if self._archiver.has_more else ROUND_INTERVAL_S

    def _open_store(self, config: ArchiveConfig) -> tuple[ArchiveStore, Keys]:
        """Return the store and the keys as this machine is configured. Raises BackupError."""
        key_file = self._home / "secret-key"
        keys = Keys.load(env.MQ_SECRET_KEY or (key_file.read_text().strip() if key_file.exists() else ""))
        if keys.id != config.key_id:
            raise BackupError(
                _(
                    "this machine does not have the key of archive %s: if the console's key has changed, start a "
                    "new archive with 'mqconsole archive on --new'; otherwise set MQ_BACKUP_KEY to the console's "
                    "value, or MQ_SECRET_KEY if the console has no backup key, and restart the broker"
                )
                % config.name
            )
        store = ArchiveStore(config.store or env.MQ_BACKUPS or str(self._home / "backups"))
        return store, keys if config.encrypted else replace(keys, encrypting=None)

    def _close(self) -> None:
        if self._archiver is not None:
            self._archiver.close()
            self._archiver = None
            self._report = replace(self._report, round=0)
