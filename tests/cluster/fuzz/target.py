"""A running stack with all observers switched on, and the checks that apply to every request."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

import httpx

from brokers.embedded.engine.control import api
from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.cluster.stack import ADMIN, Stack
from tests.timeouts import WAIT_TIMEOUT_S

OPERATIONS: Final = "clusters/local/operations"
_ISSUE_TOKEN: Final = """
from datetime import UTC, datetime, timedelta
from mqconsole.accounts.models import ApiToken, User
print(ApiToken.issue(User.objects.get(), "fuzz", "admin", datetime.now(UTC) + timedelta(days=7))[1])
"""


class Target:
    """Sends requests and collects the failures, so that one run reports all of them."""

    def __init__(self, stack: Stack) -> None:
        self.stack = stack
        self.node = stack.cluster.config.nodes[0]
        self.failures: list[str] = []
        self.tailed_messages = 0
        options: dict[str, Any] = {"timeout": WAIT_TIMEOUT_S, "trust_env": False}
        self.management = httpx.Client(
            base_url=f"http://127.0.0.1:{self.node.management}/api/", auth=("guest", "guest"), **options
        )
        token = self.command("manage", "shell", "-v0", "-c", _ISSUE_TOKEN).strip()
        self.rest = httpx.Client(
            base_url=f"{stack.url}/api/v1/", headers={"authorization": f"Bearer {token}"}, **options
        )
        self.reauthenticate()

    def close(self) -> None:
        self.management.close()
        self.rest.close()

    def command(self, *arguments: str) -> str:
        """Run ``mqconsole`` and return its output, which must be UTF-8."""
        environment = {**os.environ, "MQ_HOME": str(self.stack.home)}
        command = [sys.executable, "-m", "mqconsole", *arguments]
        return subprocess.check_output(
            command, cwd=PROJECT_ROOT, env=environment, timeout=WAIT_TIMEOUT_S
        ).decode()

    def reauthenticate(self) -> None:
        self.rest.post("reauthenticate", json={"password": ADMIN[1]}).raise_for_status()

    def observe(self) -> None:
        """Create the virtual host ``shop``, and switch on the event exchange, the firehose and live tails."""
        self.management.put("vhosts/shop", json={"tracing": True}).raise_for_status()
        for limit in ("max-queues", "max-connections"):  # A mutation may have set them to zero.
            self.management.put(f"vhost-limits/shop/{limit}", json={"value": 1000}).raise_for_status()
        for vhost, exchange in (("%2F", "amq.rabbitmq.event"), ("shop", "amq.rabbitmq.trace")):
            queue = {"durable": True, "arguments": {"x-max-length": 100}}
            self.management.put(f"queues/{vhost}/observer", json=queue).raise_for_status()
            binding = f"bindings/{vhost}/e/{exchange}/q/observer"
            self.management.post(binding, json={"routing_key": "#"}).raise_for_status()
        self.read_tails()

    def read_tails(self) -> None:
        """Read the tails, which renews them. The firehose's queue receives a copy of every message."""
        for tail in (
            api.ReadTail(id="events", kind="queue", name="observer"),
            api.ReadTail(id="copies", vhost="shop", kind="queue", name="observer"),
            api.ReadTail(id="exchange", vhost="shop", kind="exchange", name="amq.topic"),
        ):
            self.tailed_messages += self.stack.cluster.control.call(tail.method, tail.to_params())["seen"]

    def send(self, client: httpx.Client, method: str, path: str, body: object = None) -> httpx.Response:
        """Send a request. Record a server error or a malformed response, and raise if the server stalls."""
        content = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()

        def describe_request() -> str:
            return re.sub(r"(.{1,12}?)\1{20,}", r"\1...", f"{method} {path} {content!r}")[:1000]

        try:
            response = client.request(
                method, path, content=content, headers={"content-type": "application/json"}
            )
        except httpx.TransportError as error:
            raise AssertionError(
                "\n".join([*self.failures, f"no response to {describe_request()}"])
            ) from error
        is_failed_check = path.startswith("health/checks/") and response.status_code == 503
        if response.is_server_error and not is_failed_check:
            self.failures.append(f"{response.status_code} {describe_request()}: {response.text!r:.150}")
        elif response.content and response.headers.get("content-type", "").startswith("application/json"):
            json.loads(
                response.content.decode(),
                parse_constant=lambda name: self.failures.append(
                    f"{name} in the response to {describe_request()}"
                ),
            )
        return response

    def memory(self) -> dict[int, int]:
        """Return the resident bytes of each service by PID."""
        logs = (path.read_text() for path in (self.stack.home / "logs").glob("*.log"))
        pids = [int(pid) for log in logs for pid in re.findall(r"--- started as pid (\d+)", log)]
        page_bytes = os.sysconf("SC_PAGE_SIZE")
        return {
            pid: int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * page_bytes
            for pid in self.stack.processes().keys() & pids
        }

    def check(self) -> None:
        """Fail if a request has failed, or if a process has logged an exception, as a failed observer does."""
        failures, self.failures = self.failures, []
        for path in (self.stack.home / "logs").glob("*.log"):
            log = path.read_text()
            if "Traceback" in log:
                failures.append(f"{path.name}: {log[log.index('Traceback') :]:.5000}")
        assert not failures, "\n".join(failures)
