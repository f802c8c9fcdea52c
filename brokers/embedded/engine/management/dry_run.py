"""Imports definitions into metadata that exists only in memory, to validate them without a cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from brokers.embedded.engine.control import api, protocol
from brokers.embedded.engine.control.protocol import ControlError, Params
from brokers.embedded.engine.control.rows import Row
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.handlers import decide
from brokers.embedded.engine.core.metadata.handlers.decision import Commit, Context, QueueRequest
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.core.metadata.topology import NodeInfo
from brokers.embedded.engine.management.admin import DefinitionsApi
from brokers.embedded.engine.management.definitions_import import import_definitions
from brokers.embedded.engine.management.traffic_control import parse_pause
from brokers.embedded.engine.node.cluster.internal_vhost import check_call
from brokers.embedded.engine.node.cluster.provisioning import DefaultAccess, Warn, import_document
from brokers.embedded.engine.node.cluster.rpc import to_control_error
from brokers.system.environment import env


class DryRun(DefinitionsApi):
    """Simulates a new cluster in memory, initialized by ``bootstrap``, to validate an import of definitions.

    If ``has_other_definitions``, the real cluster may contain an object that is missing here. An item that refers
    to one is then skipped instead of rejected, and the error is added to ``missing``.
    """

    def __init__(
        self, bootstrap: commands.Command, default_queue_type: str, *, has_other_definitions: bool
    ) -> None:
        super().__init__(Metadata())
        self._metadata.apply(bootstrap)
        self._default_queue_type = default_queue_type
        self._has_other_definitions = has_other_definitions
        self._handlers = self.methods
        self.missing: list[str] = []
        self.notices: list[str] = []

    async def call(self, method: str, params: Params) -> object:
        """Execute a control API method. Raise ControlError as a node would."""
        check_call(self._state, method, params)
        try:
            return await self._handlers[method](params)
        except AmqpError as error:
            raise to_control_error(error, protocol.BAD_PARAMS) from error
        except ControlError as error:
            if error.code != protocol.NOT_FOUND or not self._has_other_definitions:
                raise
            self.missing.append(error.text)
            return {}

    async def do_import_definitions(self, command: api.ImportDefinitions) -> api.Imported:
        result = await import_definitions(self._state, self.call, command)
        self.notices += result.notices or ()
        return result

    async def do_restore_pause(self, command: api.RestorePause) -> Row:
        """Validate the pause. It is not part of the metadata, so there is nothing to change."""
        parse_pause(command, now=0)
        return {}

    async def _commit(self, command: commands.Command) -> dict[str, Any]:
        with protocol.as_bad_params():
            command.validate()
        result = self._metadata.apply(command)
        if result.error is not None:
            raise to_control_error(result.error)
        return result.value if isinstance(result.value, dict) else {}

    async def _execute(self, command: api.Command[Any], vhost: str, method: m.Method) -> m.Method | None:
        nodes = list(self._state.nodes)
        context = Context(
            self._vhost(vhost).name,
            user=None,
            connection="",
            node=nodes[0],
            new_name=lambda prefix: prefix,
            placement_nodes=lambda: nodes,
            default_queue_type=self._default_queue_type,
        )
        decision = decide(self._metadata, context, method)
        while isinstance(decision, Commit | QueueRequest):
            if isinstance(decision, Commit):
                decision = decision.then(self._metadata.apply(decision.command))
            else:
                decision = decision.then(0, 0)  # No queue has messages or consumers.
        if isinstance(decision, AmqpError):
            raise to_control_error(decision)
        return decision


async def check_definitions(documents: dict[Path, dict[str, Any]], warn: Warn, *, has_cluster: bool) -> None:
    """Import ``documents`` into a new cluster in memory. Raise ``ConfigError`` if they would stop startup.

    With ``has_cluster``, a reference to an object that they do not define only gets a warning.
    """
    bootstrap = DefaultAccess.from_environment().bootstrap_command(
        "dry-run", [NodeInfo(1, "node1", {})], NEWEST_FORMAT
    )
    dry_run = DryRun(bootstrap, env.MQ_DEFAULT_QUEUE_TYPE, has_other_definitions=has_cluster)
    for path, document in documents.items():
        await import_document(dry_run.call, path, document, warn)
    for notice in dry_run.notices:
        warn(notice)
    for reason in dict.fromkeys(dry_run.missing):
        warn(f"the definitions refer to an object that must already exist in the cluster: {reason}")
