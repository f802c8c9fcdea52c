"""Checks the embedded broker's users on behalf of the console's sign-in form and its warning banner."""

from __future__ import annotations

import logging
import threading
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from brokers.embedded.engine.config import ClusterConfig, ConfigError
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.client import cached_client
from brokers.embedded.engine.control.protocol import ACCESS_REFUSED, ControlError
from brokers.system import clock

LOOKUP_TIMEOUT_S: Final = 1.0
"""The timeout for looking up a broker user. It is short, because a page waits for the answer."""
GUEST_CHECK_INTERVAL_S: Final = 2.0
GUEST_RETRY_INTERVAL_S: Final = 30.0

_log = logging.getLogger(__name__)


class BrokerUnavailable(Exception):
    """No node gave a conclusive answer."""


@dataclass(frozen=True, slots=True)
class BrokerLogin:
    """A broker user's tags, and a ``fingerprint`` that changes with the password or a restriction to loopback."""

    tags: tuple[str, ...]
    fingerprint: str
    backend: str = "internal"


def authenticate(home: Path, name: str, password: str, address: str) -> BrokerLogin | None:
    """Check a broker user's password for a client at ``address``, and return the user, or None if it is refused.

    Raises ``BrokerUnavailable``.
    """
    return _parse(_call(home, api.Authenticate(name, password, address, port=0)))


def look_up(home: Path, name: str, backend: str) -> BrokerLogin | None:
    """Return the user ``name``, or None if it does not exist. Raises ``BrokerUnavailable``."""
    return _parse(_call(home, api.DescribeLogin(name, backend), LOOKUP_TIMEOUT_S))


def _parse(login: api.Login | None) -> BrokerLogin | None:
    if login is None:
        return None
    return BrokerLogin(tuple(login.tags), login.fingerprint, login.backend)


def _call[Result](home: Path, command: api.Command[Result], timeout_s: float | None = None) -> Result | None:
    try:
        client = cached_client(ClusterConfig.load(home))
        return client.send(command, timeout=timeout_s, skip_unavailable=True)
    except ConfigError as error:
        raise BrokerUnavailable(str(error)) from error
    except ControlError as error:
        if error.code == ACCESS_REFUSED and isinstance(command, api.Authenticate):
            return None
        raise BrokerUnavailable(error.text) from error


class RemoteGuestCheck:
    """Caches whether ``guest`` can log in from other machines with the default password."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._next_check = 0.0
        self._is_allowed = False

    def is_allowed(self, home: Path) -> bool:
        """Return whether ``guest`` can log in remotely. While one caller asks a node, others use the cache."""
        if clock.monotonic() >= self._next_check and self._lock.acquire(blocking=False):
            try:
                self._is_allowed = bool(_call(home, api.AllowsRemoteGuest(), LOOKUP_TIMEOUT_S))
                self._next_check = clock.monotonic() + GUEST_CHECK_INTERVAL_S
            except BrokerUnavailable as error:
                _log.debug("cannot check whether guest can log in remotely: %s", error)
                self._next_check = clock.monotonic() + GUEST_RETRY_INTERVAL_S
            finally:
                self._lock.release()
        return self._is_allowed
