"""Runs RabbitMQ's CLI tools on a cluster machine, for operations that the management API lacks.

Only the commands in this module are ever run. Programs and options are fixed, and names are passed to Erlang
as byte values, which prevents injection.
"""

from __future__ import annotations

import re
import shlex
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, Self

from brokers.domain.errors import ClusterUnavailable, OutcomeUnknown, RequestRejected
from brokers.domain.runners import current_runner
from brokers.text.translatable import gettext as _

TRANSPORTS: Final = ("local", "ssh", "kubectl", "docker")
COMMAND_TIMEOUT_S: Final = 60.0
"""The timeout for one CLI command. The tools take seconds to start, and a drain transfers every leadership."""
MAX_ERROR_CHARS: Final = 300
"""The max length of a failed command's output in an error."""
SSH_ERROR_EXIT_CODE: Final = 255
"""The exit code of ssh when ssh itself fails, rather than the remote command."""
_TARGET_PATTERN: Final = re.compile(
    r"(?=.{1,253}\Z)[A-Za-z0-9][A-Za-z0-9._-]*([@/][A-Za-z0-9][A-Za-z0-9._-]*)*", re.ASCII
)
"""Valid host, pod and container names. No part of such a name can be parsed as a command-line option."""
_NODE_UNREACHABLE: Final = re.compile(r"unable to perform an operation on node '?([^\s']+)")
_NODE_NOT_READY: Final = re.compile(r"\{:badarg, \[\{:ets,|\{:no_exists,|\{:noproc,")
"""Matches the Erlang errors (a missing table or process) of a RabbitMQ node that is starting or stopping."""
_ERROR: Final = re.compile(r"\bError: ")


@dataclass(frozen=True, slots=True)
class Commands:
    """Runs CLI commands on a cluster machine.

    ``by`` is one of ``TRANSPORTS``. ``to`` is a host, a container, or a pod with an optional namespace
    (rabbit/server-0).
    """

    by: str
    to: str = ""
    sudo: bool = False

    @classmethod
    def parse(cls, options: Mapping[str, Any]) -> Self:
        """Parse the stored JSON settings. Raises ``ValueError``."""
        by = options.get("by")
        to = options.get("to") or ""
        if by not in TRANSPORTS:
            raise ValueError(
                _("the method for running RabbitMQ CLI commands must be one of %s") % ", ".join(TRANSPORTS)
            )
        if by != "local" and not (isinstance(to, str) and _TARGET_PATTERN.fullmatch(to)):
            raise ValueError(
                _("enter the host, pod or container on which to run commands; %r is not valid") % to
            )
        return cls(by, to if by != "local" else "", options.get("sudo") is True)

    def build_argv(self, *command: str) -> list[str]:
        """Return the local command line that runs ``command`` on the RabbitMQ host, container or pod."""
        if self.sudo:
            command = ("sudo", "-n", *command)
        if self.by == "ssh":
            # The remote shell parses the command, so it must be quoted.
            return ["ssh", "-o", "BatchMode=yes", "-o", "ConnectTimeout=5", self.to, shlex.join(command)]
        if self.by == "kubectl":
            namespace, _slash, pod = self.to.rpartition("/")
            namespace_args = [f"--namespace={namespace}"] if namespace else []
            return ["kubectl", "exec", *namespace_args, pod, "--", *command]
        return ["docker", "exec", self.to, *command] if self.by == "docker" else list(command)

    def _run(self, *command: str) -> str:
        current_runner().check_lease()
        argv = self.build_argv(*command)
        try:
            result = subprocess.run(  # noqa: S603  the programs are fixed; see the module docstring
                argv,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                errors="replace",
                timeout=COMMAND_TIMEOUT_S,
            )
        except FileNotFoundError as error:
            raise RequestRejected(_("%s is not installed on the console's machine") % argv[0]) from error
        except subprocess.TimeoutExpired as error:
            raise OutcomeUnknown(
                _("%(command)s did not finish within %(seconds)s s; it may or may not have taken effect")
                % {"command": command[0], "seconds": f"{COMMAND_TIMEOUT_S:.0f}"}
            ) from error
        if result.returncode:
            output = " ".join((result.stderr.strip() or result.stdout.strip()).split())
            if self.by == "ssh" and result.returncode == SSH_ERROR_EXIT_CODE:
                # The reason is the last line, after the host's banner and any warnings.
                reason = (result.stderr.strip() or output).rpartition("\n")[2][-MAX_ERROR_CHARS:].rstrip(".")
                text = _(
                    "ssh to %(host)s failed: %(reason)s. Make sure that ssh %(host)s works without prompts "
                    "for the user that runs the console"
                )
                raise RequestRejected(text % {"host": self.to, "reason": reason})
            if match := _NODE_UNREACHABLE.search(output):
                raise ClusterUnavailable(
                    _("%s is not running, or the RabbitMQ CLI tools cannot reach it") % match[1]
                )
            if _NODE_NOT_READY.search(output):
                raise ClusterUnavailable(_("RabbitMQ is starting or stopping on the target node"))
            # RabbitMQ prints the error before its stack trace; other programs print it last.
            output = (
                output[match.end() :][:MAX_ERROR_CHARS]
                if (match := _ERROR.search(output))
                else output[-MAX_ERROR_CHARS:]
            )
            raise RequestRejected(
                _("%(command)s failed: %(reason)s") % {"command": command[0], "reason": output}
            )
        return result.stdout

    def _eval(self, node: str, expression: str) -> str:
        """Evaluate an Erlang expression on ``node``. The node on rabbitmqctl's own machine may be down."""
        return self._run("rabbitmqctl", f"--node={node}", "eval", expression)

    def check(self, cluster_id: str = "") -> None:
        """Raise ``RequestRejected`` if commands fail or reach a cluster other than ``cluster_id``.

        Two clusters may use the same node names, so a drill could otherwise kill the wrong node.
        """
        if cluster_id not in self._run("rabbitmqctl", "eval", "rabbit_nodes:persistent_cluster_id()."):
            raise RequestRejected(
                _(
                    "the RabbitMQ CLI commands reach a different cluster than the management URLs; check "
                    "the host, pod or container in the cluster's settings"
                )
            )

    def transfer_leadership(self, vhost: str, name: str, node: str) -> str:
        """Ask a quorum queue to make ``node`` its leader. The returned output differs between releases."""
        return self._eval(
            node,
            f"rabbit_quorum_queue:transfer_leadership({_erlang_queue(vhost, name)}, {_erlang_atom(node)}).",
        )

    def restart_stream(self, vhost: str, name: str, node: str) -> str:
        """Restart a stream, which elects ``node`` if that replica is up to date. Return the output."""
        return self._eval(
            node,
            f"rabbit_stream_queue:restart_stream({_erlang_binary(vhost)}, {_erlang_binary(name)},"
            f" #{{preferred_leader_node => {_erlang_atom(node)}}}).",
        )

    def kill(self, node: str) -> None:
        """Kill a node with SIGKILL, shortly after it has replied, to simulate a machine failure."""
        self._eval(node, 'os:cmd("(sleep 0.1; kill -9 " ++ os:getpid() ++ ") >/dev/null 2>&1 &").')

    def kill_leader(self, vhost: str, name: str, node: str) -> None:
        """Kill the Erlang process that leads a quorum queue on ``node``. Its supervisor restarts it.

        ``ra:stop_server`` is not used, because it stalls consumers for ten seconds.
        """
        output = self._eval(
            node,
            f"{{Name, _}} = amqqueue:get_pid({_erlang_queue(vhost, name)}),"
            " ra_leaderboard:lookup_leader(Name) =:= {Name, node()} andalso exit(whereis(Name), kill).",
        )
        if output.strip() != "true":
            raise RequestRejected(_("%s is no longer the queue's leader") % node)

    def drain(self, node: str) -> None:
        """Put a node into maintenance mode, which closes its connections and transfers its leaders."""
        self._run("rabbitmq-upgrade", f"--node={node}", "drain")

    def revive(self, node: str) -> None:
        """Take a node out of maintenance mode."""
        self._run("rabbitmq-upgrade", f"--node={node}", "revive")

    def is_drained(self, node: str) -> bool:
        """Return whether a node is in maintenance mode, which the management API of 3.10 omits."""
        output = self._eval(node, "rabbit_maintenance:is_being_drained_consistent_read(node()).")
        if output.strip() not in ("true", "false"):
            raise ClusterUnavailable(
                _("%(command)s failed: %(reason)s")
                % {"command": "rabbitmqctl", "reason": output[:MAX_ERROR_CHARS]}
            )
        return output.strip() == "true"


def _erlang_queue(vhost: str, name: str) -> str:
    """Return an Erlang expression for a queue's ``amqqueue`` record."""
    lookup = f"rabbit_amqqueue:lookup(rabbit_misc:r({_erlang_binary(vhost)}, queue, {_erlang_binary(name)}))"
    return f"begin {{ok, Q}} = {lookup}, Q end"


def _erlang_atom(node: str) -> str:
    return f"binary_to_existing_atom({_erlang_binary(node)}, utf8)"


def _erlang_binary(text: str) -> str:
    """Return ``text`` as an Erlang binary literal of byte values."""
    return f"<<{','.join(map(str, text.encode()))}>>"
