"""The parts of the product from which the schema is generated."""

from __future__ import annotations

from typing import Final

from brokers.backup_storage.archive.manifest import ArchiveHead, ArchiveSegment
from brokers.backup_storage.archive.queue_index import ArchivedLogs
from brokers.backup_storage.manifest import Manifest
from brokers.embedded.engine.config import ClusterFile
from brokers.embedded.engine.control.api import ClusterStatus
from brokers.embedded.engine.control.api.access import PolicyBounds
from brokers.embedded.engine.control.auth import Answer, Challenge, PeerHello, ServerProof
from brokers.embedded.engine.control.discovery import MachineState
from brokers.embedded.engine.core.metadata.commands import AnyCommand, AnyDefinitionCommand, Proposal
from brokers.embedded.engine.core.metadata.replicated_definitions import SourceQueue
from brokers.embedded.engine.core.metadata.snapshot import Snapshot
from brokers.embedded.engine.core.queue.gate_record import GateRecord
from brokers.embedded.engine.core.queue.source_entries import Cursor, Promotion
from brokers.embedded.engine.core.queue.term_history import TermStart
from brokers.embedded.engine.credentials import Rotation
from brokers.embedded.engine.log_files import RunRecord
from brokers.embedded.engine.management.reading.snapshot import NewerCriteria
from brokers.embedded.engine.node.cluster.notices import StatisticsReport
from brokers.embedded.engine.node.cluster.rpc import Call, Reply

RELEASED_FORMAT: Final = 19
"""The newest format of the last release, or 0 before the first. Nothing up to this format can change."""

ROOT_TYPES: Final[tuple[object, ...]] = (
    # The handshake, and calls between nodes
    Challenge,
    Answer,
    ServerProof,
    PeerHello,
    Call,
    Reply,
    # The metadata
    Proposal,
    AnyCommand,
    Snapshot,
    # The definitions that a standby reads
    AnyDefinitionCommand,
    SourceQueue,
    # The base of several control API results
    ClusterStatus,
    # The limits on the parameters of a control command
    PolicyBounds,
    # Queue entries and snapshots
    GateRecord,
    Cursor,
    Promotion,
    TermStart,
    # The snapshot of a selection
    NewerCriteria,
    # State files
    ClusterFile,
    MachineState,
    Rotation,
    RunRecord,
    # Backups and archives
    Manifest,
    ArchiveHead,
    ArchiveSegment,
    ArchivedLogs,
)
"""The types, or unions of types, that are encoded as a whole.

Classes with ``SINCE_FORMAT``, the results of control commands and the rows in ``control`` need no entry.
"""

ROW_CARRIERS: Final = (ClusterStatus, StatisticsReport)
"""The types whose rows are as informational as those in the result of a command."""

RENAMED: Final[dict[str, str]] = {}
"""The new name of each released module or type that has moved. Remove an entry after regenerating the schema."""

PACKAGES: Final = (
    "brokers/backup_storage",
    "brokers/archiver",
    "brokers/embedded/engine",
    "brokers/embedded/supervisor",
)

JSON_BUILDERS: Final = {
    "archiver.base_snapshots": ("BaseSnapshotWriter",),
    "backup_storage.signing": ("sign_document",),
    "control.protocol": ("ControlError.as_dict", "build_request", "split_data"),
    "core.queue.snapshot_header": ("SnapshotHeader",),
    "links.federation": ("FederatedExchangeLink",),
    "links.link": ("Link",),
    "links.shovel": ("Shovel", "_build_stream_progress"),
    "management.archive_lease": ("ArchiveLeaseApi._describe",),
}
"""The functions and classes that build or read JSON objects by hand, by module. The schema has their keys.

The keys of a ``Struct`` in this list are its fields.
"""

CONSTANT_MODULES: Final = (
    "backup_storage.archive.manifest",
    "backup_storage.manifest",
    "control.auth",
    "control.protocol",
    "core.messages.formats",
    "core.queue.state",
    "core.raft.messages",
    "core.raft.records",
)
"""The modules whose constants are kinds, flags or versions, in addition to all modules that import ``struct``."""

DESCRIBED_ENCODERS: Final = (
    "archiver.writer",
    "backup_storage.archive.manifest_writer",
    "config",
    "control.auth",
    "core.metadata",
    "core.peer_messages",
    "core.queue.due_times",
    "core.queue.gate_record",
    "core.queue.state",
    "credentials",
    "management.reading.snapshot",
    "node.cluster.notices",
    "node.cluster.rpc",
    "supervisor.app_control",
    "supervisor.applicant",
    "supervisor.node_exits",
)
"""The other modules and packages that call an encoder. The schema has their types."""

OUTSIDE_THE_SCHEMA: Final = {
    "a protocol of clients": (
        "core.amqp",
        "core.messages.dead_lettering",
        "core.messages.revocations",
        "core.mqtt",
        "core.proxy_protocol",
        "core.stomp",
    ),
    "RabbitMQ's JSON": ("core.links.definitions", "core.messages.table_values"),
    "sent only to a child of the same release": ("management.reading.process", "management.reading.__main__"),
    "text for users": ("control.celery_tasks", "control.definitions", "json_log", "supervisor.logs"),
    "only compared or hashed": (
        "backup_storage.archive.scan",
        "control.dead_letter_causes",
        "core.messages.search",
        "node.cluster.provisioning",
        "node.queues.scrub",
    ),
    "a view of a described value": ("core.queue.group_index",),
    "read by the same release": ("supervisor.engine_builds", "supervisor.fork_server", "supervisor.home"),
    "a hint that expires": ("node.cluster.discovery", "node.disk_scan"),
}
"""The modules and packages that call an encoder or define a ``Struct``, by the reason for omitting them."""
