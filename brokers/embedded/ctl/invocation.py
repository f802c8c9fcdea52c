"""The context of one command: its arguments and options, and its connection to the target node."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from brokers.embedded.ctl.errors import (
    CommandError,
    ExitCode,
    NodeDownError,
    failure,
    invalid_arguments,
    no_such_vhost,
)
from brokers.embedded.engine.config import LOOPBACK, ClusterConfig, ConfigError, NodeConfig
from brokers.embedded.engine.control import api, protocol
from brokers.embedded.engine.control.app_requests import locate_node
from brokers.embedded.engine.control.client import CallTimeoutError, ControlClient, Endpoint, client_tls
from brokers.embedded.engine.control.definition_rows import User, VHost
from brokers.embedded.engine.control.erlang_cookie import own_node_name, read_cookie
from brokers.embedded.engine.control.join_secret import derive_key, read_key
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.hosts import is_same_host
from brokers.embedded.http_api.node_names import NodeNames
from brokers.system.environment import env
from brokers.text.json_input import load_json

Row = dict[str, Any]

POLL_INTERVAL_S: Final = 0.2
STARTUP_TIMEOUT_S: Final = 300
ACTOR: Final = api.Actor("rmq-cli", is_tool=True)
"""The author of changes in the event timeline. RabbitMQ uses the same name for its tools."""


class Invocation:
    """One run of a command. ``options`` maps long option names to their values; a flag's value is empty."""

    def __init__(
        self, home: Path, arguments: Sequence[str], options: Mapping[str, str], default_timeout_s: int
    ) -> None:
        self.arguments = arguments
        self.options = options
        self.vhost = options.get("vhost", "/")
        self.formatter = options.get("formatter", "table").lower()
        self.is_silent = "silent" in options
        self.is_quiet = self.is_silent or "quiet" in options or self.formatter in ("json", "csv")
        timeout_s = self.integer_option("timeout", 0)
        self.timeout_s = timeout_s if timeout_s > 0 else default_timeout_s
        self.home = home
        self._deadline = time.monotonic() + self.timeout_s

    def integer_option(self, name: str, default: int) -> int:
        try:
            return int(self.options.get(name, default))
        except ValueError:
            raise invalid_arguments(f"--{name} must be an integer, not {self.options[name]!r}") from None

    def announce(self, text: str) -> None:
        """Print an informational message, unless the options suppress it."""
        if not self.is_quiet:
            print(text, flush=True)

    @property
    def remaining_s(self) -> float:
        return max(self._deadline - time.monotonic(), POLL_INTERVAL_S)

    @property
    def requested_node(self) -> str:
        """The target's name as the user has written it. Unlike ``node_name``, it needs no cluster."""
        return self.options.get("node") or own_node_name()

    @property
    def display_name(self) -> str:
        """``node_name`` if the command has used the node, or else ``requested_node``."""
        return self.node_name if "node" in vars(self) else self.requested_node

    @cached_property
    def remote_host(self) -> str | None:
        """The target's host, or None if that is this machine."""
        own_hosts = ["", "localhost", LOOPBACK, socket.gethostname()]
        # In an init job, which has the cookie but no data, RABBITMQ_NODENAME names the target.
        if os.path.exists(self.home) or not read_cookie():
            own_hosts += own_node_name().partition("@")[2], env.MQ_HOST or ""
        host = self.requested_node.partition("@")[2]
        # On mq.east, the short name mq must not match mq.west, or a reset of that node would run here.
        full_names = [
            name for name in own_hosts if not any(other.startswith(f"{name}.") for other in own_hosts)
        ]
        return None if any(is_same_host(name, host) for name in full_names) else host

    @cached_property
    def join_key(self) -> bytes:
        """The key that proves knowledge of the Erlang cookie to another machine."""
        cookie = os.fsencode(self.options.get("erlang-cookie", "")).strip()
        if key := derive_key(cookie) if cookie else read_key():
            return key
        raise CommandError(
            ExitCode.UNAVAILABLE,
            f"Error: unable to perform an operation on node '{self.requested_node}' without its Erlang cookie. Use "
            "--erlang-cookie or, in a container, RABBITMQ_ERLANG_COOKIE or a readable ~/.erlang.cookie.",
        )

    @cached_property
    def _attachment(self) -> tuple[Endpoint, api.Attachment] | None:
        """The target's address and credentials, or None if the local data directory provides them."""
        if self.remote_host is None:
            return None
        if os.path.exists(ClusterConfig.path(self.home)):
            config = ClusterConfig.load(self.home)
            member = _find_member(config, self.requested_node)
            # An init job may mount the node's volume for the cookie in it. The node is not on its loopback.
            if member and not (member in config.local_nodes and env.MQ_CONTAINER and read_cookie()):
                return None
        try:
            endpoint = locate_node(self.remote_host, self.join_key)
            return endpoint, ControlClient.for_applicant(endpoint, self.join_key).send(api.Attach())
        except ControlError as error:
            error_type = CommandError if error.code == protocol.AUTH else NodeDownError
            text = f"Error: unable to perform an operation on node '{self.requested_node}': {error.text}"
            raise error_type(ExitCode.UNAVAILABLE, text) from error

    @cached_property
    def config(self) -> ClusterConfig:
        if self._attachment is not None:
            answer = self._attachment[1]
            return ClusterConfig(
                home=self.home,
                cluster_id=answer.cluster_id,
                name=answer.name,
                nodes=answer.nodes,
                founders=(),
                host="",
                pinned=tuple(answer.certificates),
            )
        try:
            return ClusterConfig.load(self.home)
        except ConfigError as error:
            raise NodeDownError(
                ExitCode.UNAVAILABLE,
                f"Error: {error}. Start the broker, or set MQ_HOME to its data directory.",
            ) from error

    @cached_property
    def names(self) -> NodeNames:
        return NodeNames.from_config(self.config)

    @property
    def node_name(self) -> str:
        """The target node's name for output. Control commands take ``node.name``."""
        return self.names.public(self.node.name)

    @cached_property
    def node(self) -> NodeConfig:
        """The node that ``--node`` selects, by default the first one on this machine, or any that responds."""
        requested = self.options.get("node", "rabbit@")
        name = requested.partition("@")[0]
        is_local_host = self.remote_host is None
        if self._attachment is not None:
            return self.config.node(self.call(api.Ping()).node)
        if member := self.find_member(requested):
            return member
        # Scripts also omit the host of a local node, or spell it differently.
        for node in self.config.local_nodes if is_local_host else ():
            if name in (node.name, self.names.public(node.name).partition("@")[0]):
                return node
        if name == "rabbit" and is_local_host:
            return self._responding_node() if self.config.is_attached else self.config.local_nodes[0]
        names = ", ".join(self.names.by_node.values())
        raise CommandError(
            ExitCode.UNAVAILABLE,
            f"Error: unable to perform an operation on node '{requested}'. The cluster's nodes are {names}.",
        )

    def require_local_node(self) -> None:
        """Raise ``CommandError`` unless the target node runs on this machine."""
        if self.node not in self.config.local_nodes:
            raise failure(
                ExitCode.UNAVAILABLE, f"{self.node_name} runs elsewhere. Run this command in its container."
            )

    def find_member(self, name: str) -> NodeConfig | None:
        """Return the node of the target's cluster that has this name, in its own form or in RabbitMQ's."""
        return _find_member(self.config, name)

    def _responding_node(self) -> NodeConfig:
        try:
            return self.config.node(self._client.send(api.Ping()).node)
        except ControlError:
            return self.config.nodes[0]  # The command's own call reports the failure.

    @cached_property
    def _client(self) -> ControlClient:
        if self._attachment is not None:
            endpoint, answer = self._attachment
            return ControlClient([endpoint], bytes.fromhex(answer.key), client_tls(self.config))
        try:
            return ControlClient.from_config(self.config)
        except ConfigError as error:
            raise failure(
                ExitCode.CONFIG, f"{error}. Run this command as the user who runs the broker."
            ) from error

    def call[Result](self, command: api.Command[Result]) -> Result:
        """Run a control command on the target node, within the remaining time of this invocation.

        Raises:
            NodeDownError: If the node did not respond.
            ControlError: If the node rejected the call.
        """
        node = None if self._attachment else self.node.name
        try:
            return self._client.send(command, node=node, timeout=self.remaining_s)
        except CallTimeoutError as error:
            raise NodeDownError(
                ExitCode.TEMPORARY_FAILURE,
                f"Error: operation on node {self.display_name} timed out: {error.text}",
            ) from error
        except ControlError as error:
            if error.code != protocol.UNAVAILABLE:
                raise
            raise NodeDownError(
                ExitCode.UNAVAILABLE,
                f"Error: unable to perform an operation on node '{self.display_name}': {error.text}",
            ) from error

    def change[Result](self, command: api.Command[Result]) -> Result:
        """Run a control command that changes the cluster, with the CLI as its actor. Raises like ``call``."""
        command.actor = ACTOR
        return self.call(command)

    def wait_until(self, condition: Callable[[], bool], timeout_error: CommandError) -> None:
        """Poll ``condition``, also while the node is down. Raise ``timeout_error`` when the time is up."""
        while True:
            detail = ""
            try:
                if condition():
                    return
            except NodeDownError as error:
                detail = f"\n{error.text}"
            if time.monotonic() >= self._deadline:
                raise CommandError(timeout_error.code, timeout_error.text + detail)
            time.sleep(POLL_INTERVAL_S)

    def cluster_status(self) -> api.Snapshot:
        """Return the cluster snapshot without its queues, which would make health checks expensive."""
        return self.call(api.GetSnapshot(queues=False))

    def require_majority(self) -> None:
        """Raise ControlError ``no-quorum`` if the node's statistics may lack most of the cluster."""
        self.call(api.GetClusterInfo())

    def current_snapshot(self) -> api.Snapshot:
        """Return a snapshot that has every queue. Raises like ``require_majority``."""
        self.require_majority()
        self.call(api.SyncQueues())
        return self.call(api.GetSnapshot())

    def find_user(self, name: str) -> User | None:
        return next((user for user in self.call(api.ListUsers()) if user.name == name), None)

    def find_vhost(self, name: str) -> VHost | None:
        return next((vhost for vhost in self.call(api.ListVhosts()) if vhost.name == name), None)

    def require_vhost(self) -> VHost:
        """Return the virtual host that ``--vhost`` selects. Raise ``CommandError`` if it does not exist."""
        if (vhost := self.find_vhost(self.vhost)) is None:
            raise no_such_vhost(self.vhost)
        return vhost

    def columns(self, default: str, optional: str = "") -> list[str]:
        """Return the output columns that the user named, or ``default``. Both parameters are space-separated."""
        selected = list(dict.fromkeys(" ".join(self.arguments).replace(",", " ").split()))
        known = {*default.split(), *optional.split()}
        if unknown := [column for column in selected if column not in known]:
            raise invalid_arguments(f"Info key(s) {','.join(unknown)} are not supported")
        return selected or default.split()


def _find_member(config: ClusterConfig, name: str) -> NodeConfig | None:
    own_name = NodeNames.from_config(config).internal(name)
    return next((node for node in config.nodes if node.name == own_name), None)


def parse_json_object(text: str | bytes, code: ExitCode = ExitCode.UNAVAILABLE) -> Row:
    """Parse a JSON object that the user provided. Raise ``CommandError`` with ``code`` if it is invalid."""
    try:
        document = load_json(text)
    except ValueError as error:
        raise failure(code, f"Could not parse JSON document: {error}") from error
    if not isinstance(document, dict):
        raise failure(code, f"Could not parse JSON document: expected an object, not {document!r:.100}")
    return document


def parse_positive_integer(text: str) -> int:
    if not (text.isascii() and text.isdigit() and int(text)):
        raise invalid_arguments(f"the argument must be a positive integer, not {text!r}", ExitCode.DATA_ERROR)
    return int(text)
