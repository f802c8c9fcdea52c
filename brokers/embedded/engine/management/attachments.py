"""Serves consoles that run on a machine without nodes (``mqconsole console run``).

See docs/design/deployment.md#attached-consoles.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from brokers.embedded.engine.config import REPORT_KINDS, ClusterConfig
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import ATTACH_INTERVAL_S, bad_params, conflict
from brokers.embedded.engine.credentials import attachment_key
from brokers.embedded.engine.management.base import ManagementApi
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
from brokers.text.json_input import load_json

if TYPE_CHECKING:
    from brokers.embedded.engine.node.local_node import Credentials

CONSOLE_GONE_AFTER_S: Final = 3 * ATTACH_INTERVAL_S
MAX_TRACKED_CONSOLES: Final = 100
MAX_REPORTS_PER_CALL: Final = 20
_POLL_INTERVAL_S: Final = 0.05

_log = logging.getLogger(__name__)


class AttachmentsApi(ManagementApi):
    """Serves the member list, credentials and audit reports to consoles that run on machines without nodes."""

    def __init__(
        self, cluster: ClusterComponents, messaging: MessagingComponents, credentials: Credentials
    ) -> None:
        super().__init__(cluster, messaging)
        self._credentials = credentials
        self._calls_by_console: dict[str, tuple[float, float]] = {}
        """The loop times of the last two ``attach`` calls of each running console."""

    async def do_attach(self, command: api.Attach) -> api.Attachment:
        config = self._local.config
        tls = self._credentials.tls
        if tls is None:
            raise conflict("this cluster listens on loopback only; start it with MQ_HOST or MQ_PEERS")
        if console := command.console:
            self._record_call(console)
        keys = self._credentials.attachment_keys
        password = self._credentials.console_passwords.current
        return api.Attachment(
            is_current=self._local.ready.is_set() and self._lease.is_valid(),
            cluster_id=config.cluster_id,
            name=config.name,
            next_id=config.next_free_id,
            nodes=config.nodes,
            certificates=sorted(tls.trusted),
            key=keys.issue().hex(),
            password=password.decode() if keys.issues_permanent_key else attachment_key(password).hex(),
        )

    def _record_call(self, console: str) -> None:
        now = asyncio.get_running_loop().time()
        calls = {
            name: times
            for name, times in self._calls_by_console.items()
            if now - times[1] < CONSOLE_GONE_AFTER_S
        }
        if console in calls or len(calls) < MAX_TRACKED_CONSOLES:
            calls[console] = calls.get(console, (0.0, 0.0))[1], now
        self._calls_by_console = calls

    async def wait_until_refreshed(self) -> None:
        """Wait until every attached console has stored this node's current credentials or has stopped calling.

        A console has stored the response to one ``attach`` call when it makes the next, so this waits for two
        calls.
        """
        loop = asyncio.get_running_loop()
        started = loop.time()
        while any(
            previous < started and loop.time() - last < CONSOLE_GONE_AFTER_S
            for previous, last in self._calls_by_console.values()
        ):
            if loop.time() - started > CONSOLE_GONE_AFTER_S:
                _log.warning("Credential rotation: an attached console has not fetched the new value yet")
                return
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def do_reports(self, command: api.ListReports) -> dict[str, Any]:
        kind = command.kind
        known = command.known
        if kind not in REPORT_KINDS:
            raise bad_params(f"'kind' must be one of {', '.join(REPORT_KINDS)}, not {kind!r:.80}")
        directory = ClusterConfig.reports_dir(self._local.config.home, kind)
        return await asyncio.to_thread(_read_reports, directory, known)


def _read_reports(directory: Path, known: Sequence[str]) -> dict[str, Any]:
    names = set(known)
    paths = sorted(path for path in directory.glob("*.json") if path.stem not in names)
    # Newest first: a console with an empty home has most of the older ones in its audit log already.
    return {path.stem: load_json(path.read_bytes()) for path in paths[-MAX_REPORTS_PER_CALL:]}
