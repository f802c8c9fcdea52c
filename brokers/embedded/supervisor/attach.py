"""Attaches a home without nodes to a cluster, with ``MQ_PEERS`` and the join secret.

An attached home holds the members, their pinned certificates, and the console's own credentials. With these,
``ControlClient.from_config`` works as it does on a member. All of it can be fetched again at any time.

See docs/design/deployment.md#attached-consoles.
"""

from __future__ import annotations

import logging
import secrets
import socket
from collections.abc import Iterator
from pathlib import Path

from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from brokers.embedded.engine.config import (
    DEFAULT_AMQP_PORT,
    REPORT_KINDS,
    ClusterConfig,
    ClusterFile,
    ConfigError,
    default_cluster_port,
    encode_cluster_file,
)
from brokers.embedded.engine.control import api, join_secret
from brokers.embedded.engine.control.client import ControlClient, Endpoint
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.credentials import Credential
from brokers.embedded.engine.peer_list import configured_peers
from brokers.embedded.engine.resolver import ResolutionError, resolve_blocking
from brokers.system.directories import create_directory
from brokers.system.environment import env
from brokers.system.files import locked, write_atomically

_log = logging.getLogger(__name__)


class NoMemberAnswered(ConfigError):
    """No member accepted the request. The message gives the reason for each peer."""


def attach(home: Path) -> ClusterConfig:
    """Fetch the cluster's configuration for a console without nodes, in one attempt. Raises ``ConfigError``."""
    return Attachment(home).refresh()


def is_attached(home: Path) -> bool:
    """Return whether ``home`` belongs to a console without nodes."""
    try:
        return ClusterConfig.load(home).is_attached
    except ConfigError:
        return False  # The next call to the cluster reports a missing or damaged file.


class Attachment:
    """Copies the cluster's configuration from a member to the data directory of a console without nodes.

    The constructor raises ``ConfigError`` for invalid settings. With ``is_following``, the caller must refresh
    every ``ATTACH_INTERVAL_S``, and rotations wait for that.
    """

    def __init__(self, home: Path, *, is_following: bool = False) -> None:
        peers = configured_peers()
        if peers is None:
            raise ConfigError("set MQ_PEERS to the hosts of the cluster's nodes, such as mq1,mq2,mq3")
        join_secret.require_key()
        self._home = home.absolute()
        self._peers = peers
        self._command = api.Attach(console=secrets.token_hex(8) if is_following else "")
        amqp_port = env.MQ_AMQP_PORT or DEFAULT_AMQP_PORT
        self._default_port = default_cluster_port(amqp_port)
        self._preferred: Endpoint | None = None
        """The member with a majority that answered the last refresh."""
        stored = ClusterConfig.load(home) if ClusterConfig.path(home).exists() else None
        if stored is not None and not stored.is_attached:
            raise ConfigError(f"{home} holds nodes; use 'mqconsole run' with it, or choose another MQ_HOME")
        # The name outlives the container, because the cluster records which console owns the SQLite database.
        self._name = stored.host if stored else f"{socket.gethostname()} (console {secrets.token_hex(4)})"

    @property
    def has_majority(self) -> bool:
        return self._preferred is not None

    def refresh(self) -> ClusterConfig:
        """Fetch and store the cluster's configuration from a member with a majority, or else the newest copy.

        Raises ``NoMemberAnswered``, or another ``ConfigError`` if a file cannot be read or written.
        """
        key = join_secret.require_key()
        failures: list[str] = []
        answers: list[api.Attachment] = []
        asked: set[Endpoint] = set()
        for endpoint in self._candidates(failures):
            if endpoint in asked:
                continue
            asked.add(endpoint)
            try:
                answer = ControlClient.for_applicant(endpoint, key).send(self._command)
            except ControlError as error:
                failures.append(f"{endpoint.host}: {error.text}")
                continue
            if answer.is_current:
                self._preferred = endpoint
                return self._store(answer)
            answers.append(answer)
        self._preferred = None
        if not answers:
            raise NoMemberAnswered(f"no member of the cluster answered: {'; '.join(failures)}")
        return self._store(max(answers, key=lambda answer: answer.next_id))

    def _candidates(self, failures: list[str]) -> Iterator[Endpoint]:
        """Yield the endpoints to ask: the last member that answered, the configured peers, then known members."""
        if self._preferred is not None:
            yield self._preferred
        for peer in self._peers.peers:
            try:
                hosts = resolve_blocking(peer.host) if self._peers.is_discovery_name else (peer.host,)
            except ResolutionError as error:
                failures.append(str(error))
                continue
            yield from (Endpoint("peer", host, peer.port or self._default_port) for host in hosts)
        if ClusterConfig.path(self._home).exists():
            yield from (
                Endpoint("peer", node.host, node.peer) for node in ClusterConfig.load(self._home).nodes
            )

    def _store(self, answer: api.Attachment) -> ClusterConfig:
        path = ClusterConfig.path(self._home)
        cluster_file = ClusterFile(
            format=NEWEST_FORMAT,
            cluster_id=answer.cluster_id,
            name=answer.name,
            founders=[],
            next_id=answer.next_id,
            host=self._name,
            nodes=answer.nodes,
            pinned=tuple(answer.certificates),
        )
        # cluster.json comes last, because its presence promises the credentials.
        contents = {
            path.parent / Credential.SECRET: answer.key,
            path.parent / Credential.CONSOLE_PASSWORD: answer.password,
            path: encode_cluster_file(cluster_file),
        }
        try:
            create_directory(path.parent)
            with locked(path.with_name("members.lock")):
                for file, text in contents.items():
                    content = f"{text}\n".encode()
                    if not file.exists() or file.read_bytes() != content:
                        write_atomically(file, content, mode=0o600)
        except OSError as error:
            raise ConfigError(f"cannot write to {path.parent}: {error}") from error
        return ClusterConfig.load(self._home)


def fetch_reports(home: Path) -> None:
    """Copy the nodes' audit reports to ``home``, if it is attached. A member receives them directly."""
    if not is_attached(home):
        return
    config = ClusterConfig.load(home)
    control = ControlClient.from_config(config)
    for node in config.nodes:  # A node lacks the reports from before it joined, or from while it was down.
        try:
            for kind in REPORT_KINDS:
                known = [path.stem for path in config.reports_dir(home, kind).glob("*.json")]
                for at, report in control.send(api.ListReports(kind, known), node=node.name).items():
                    config.save_report(kind, int(at), report)
        except ControlError as error:
            _log.info("the audit reports of %s will be fetched later: %s", node.name, error.text)
