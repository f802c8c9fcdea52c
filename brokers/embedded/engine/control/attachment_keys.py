"""The keys that ``attach`` issues to consoles without nodes and to ``rabbitmqctl -n``.

See docs/design/deployment.md#attached-consoles.
"""

from __future__ import annotations

import asyncio
import hmac
import time
from collections.abc import Callable
from typing import Final

from brokers.embedded.engine.control.join_secret import RELOAD_INTERVAL_S, JoinSecret
from brokers.embedded.engine.control.protocol import ATTACH_INTERVAL_S
from brokers.embedded.engine.credentials import EXPIRING_KEYS_FORMAT, Keyring, attachment_key

KEY_PERIOD_S: Final = 12 * 3600
"""A key is valid in its period and in the adjacent ones, because the clocks of the nodes can differ."""


class AttachmentKeys:
    """Derives keys from the cluster secret, the join secret and the time, so that a key ends with each of them."""

    def __init__(self, secrets: Keyring, join_secret: JoinSecret, cluster_format: int) -> None:
        self._secrets = secrets
        self._join_secret = join_secret
        # Nodes of earlier releases know only the permanent key.
        self.issues_permanent_key = self._accepts_permanent_key = cluster_format < EXPIRING_KEYS_FORMAT

    def issue(self) -> bytes:
        return attachment_key(self._secrets.current) if self.issues_permanent_key else self.accepted()[0]

    def accepted(self, at: float | None = None) -> list[bytes]:
        """Return the keys that are valid at the Unix time ``at``, by default now. The current one is first."""
        if (join_key := self._join_secret.current) is None:
            return []
        period = int(at or time.time()) // KEY_PERIOD_S
        labels = [b"attachment %d %b" % (period + offset, join_key) for offset in (0, -1, 1)]
        keys = [hmac.digest(secret, label, "sha256") for secret in self._secrets for label in labels]
        return [*keys, *map(attachment_key, self._secrets)] if self._accepts_permanent_key else keys

    def abort_when_revoked(
        self, key: bytes, transport: asyncio.WriteTransport, at: float | None = None
    ) -> None:
        """Abort a connection as soon as its ``key`` is not among the keys ``accepted`` for the time ``at``."""
        if transport.is_closing():
            return
        if key in self.accepted(at):
            asyncio.get_running_loop().call_later(
                RELOAD_INTERVAL_S, self.abort_when_revoked, key, transport, at
            )
        else:
            transport.abort()

    async def retire_permanent_key(self, get_format: Callable[[], int]) -> None:
        """Reject the permanent key once all nodes are upgraded, and consoles have had time to attach again."""
        while self._accepts_permanent_key:
            self.issues_permanent_key = get_format() < EXPIRING_KEYS_FORMAT
            await asyncio.sleep(1 if self.issues_permanent_key else 3 * ATTACH_INTERVAL_S)
            self._accepts_permanent_key = self.issues_permanent_key
