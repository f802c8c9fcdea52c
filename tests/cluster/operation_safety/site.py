"""A cluster and its console. The test process acts as the web server, the worker and the supervisor."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor, wait
from datetime import timedelta
from io import StringIO
from pathlib import Path
from string import Template
from typing import Any, Final, get_args

from django.conf import settings
from django.contrib.auth.models import Group
from django.core.management import CommandError, call_command
from django.db import connection
from django.test import Client
from django.utils import timezone

from brokers import models
from brokers.embedded.engine.config import ClusterConfig
from brokers.framework.operations import OPERATION_TYPES, runner
from brokers.framework.operations.bulk import BACKGROUND_TYPE_SUFFIX
from brokers.framework.operations.parameters import RiskType
from mqconsole.accounts.models import ApiToken, User
from tests.cluster.harness import Cluster
from tests.cluster.mqtt import MqttCluster
from tests.cluster.operation_safety.examples import EXPIRY_MS, Example
from tests.cluster.operation_safety.fixtures import VirtualHost
from tests.cluster.operation_safety.inventory import Item, list_backups, list_items
from tests.cluster.operation_safety.rules import FULL_AUTHORITY, TOKENS, Attempt
from tests.operations import run_to_success, run_until_finished

CURRENT_NODE: Final = "node2"
"""The node that the fixtures and the inventory use. It is never stale."""
THREADS: Final = 6
INVENTORY_TIMEOUT_S: Final = 60


class Site:
    def __init__(self, cluster: MqttCluster, remote: Cluster) -> None:
        self.cluster = cluster
        self.remote = remote
        """The destination of moves."""
        self.row = models.Cluster.objects.get(slug="local")
        self.vhosts: dict[str, VirtualHost] = {}
        self.is_supervised = True
        self.locks = {name: threading.Lock() for name in OPERATION_TYPES}
        """The console refuses concurrent operations whose targets have the same name."""
        self._local = threading.local()
        self._owner = User.objects.create_user("owner")
        self._owner.groups.add(Group.objects.get(name="admin"))
        self.issue_tokens()

    def issue_tokens(self) -> None:
        expires = timezone.now() + timedelta(days=1)
        self._keys = {
            name: ApiToken.issue(self._owner, name, name.split()[-1], expires)[1] for name in TOKENS
        }
        ApiToken.objects.filter(name=FULL_AUTHORITY).update(reauthenticated=timezone.now())

    def call(self, method: str, **params: Any) -> Any:
        return self.cluster.control.call(method, params, node=CURRENT_NODE)

    def map[T, R](self, function: Callable[[T], R], values: Iterable[T]) -> list[R]:
        """Call ``function`` for each value in a pool of threads, and start stopped or new nodes meanwhile."""

        def run(value: T) -> R:
            try:
                return function(value)
            finally:
                connection.close()

        with ThreadPoolExecutor(THREADS) as pool:
            futures = [pool.submit(run, value) for value in values]
            while wait(futures, timeout=0.2).not_done:
                self._supervise()
        return [future.result() for future in futures]

    def _supervise(self) -> None:
        cluster = self.cluster
        if self.is_supervised:
            cluster.config = ClusterConfig.load(cluster.config.home)
            for name in set(cluster.names) - set(cluster.running()):
                cluster.start_node(name)
            for name in set(cluster.running()) - set(cluster.names):
                cluster.kill(name)

    def take_inventory(self) -> set[Item]:
        return {
            *self.cluster.wait_for(
                lambda: set(list_items(self.cluster, CURRENT_NODE)),
                "all queues are readable",
                INVENTORY_TIMEOUT_S,
            ),
            *(item._replace(name=f"remote {item.name}") for item in list_items(self.remote, "node1")),
            *list_backups(Path(settings.MQ_BACKUPS)),
        }

    def wait_for_expiry(self) -> None:
        """Wait until a new queue has expired, because a policy removes messages and queues after a delay."""
        self.call("declare_queue", name="timer", arguments={"x-expires": 2 * EXPIRY_MS})
        self.cluster.wait_for(
            lambda: not self.call("list_bindings", vhost="/"), "the timer queue has expired"
        )

    def operate(self, kind: str, /, **params: Any) -> models.Operation:
        """Run an operation that prepares a fixture."""
        operation = runner.plan_and_confirm(OPERATION_TYPES[kind], self.row, params)
        return run_to_success(operation if hasattr(OPERATION_TYPES[kind], "steps") else runner.run(operation))

    def post(self, path: str, body: object, token: str) -> Any:
        if not hasattr(self._local, "client"):
            self._local.client = Client(raise_request_exception=False)
        return self._local.client.post(
            f"/api/v1/clusters/local/{path}",
            body,
            content_type="application/octet-stream" if isinstance(body, bytes) else "application/json",
            headers={"Authorization": f"Bearer {self._keys[token]}"},
        )

    def start(self, example: Example, token: str) -> Attempt:
        """Send the request. A background operation stays open until ``finish`` is called."""
        if example.type == "recovery" and token == FULL_AUTHORITY:
            return self._recover(example)
        params = json.loads(
            Template(json.dumps(example.params)).substitute(self.vhosts[example.vhost].variables)
        )
        params["accept_risks"] = get_args(RiskType)
        request = {"type": example.type.removesuffix(BACKGROUND_TYPE_SUFFIX), "params": params}
        with self.locks[example.type]:
            return self._send(example, token, "operations", request)

    def control(self, attempt: Attempt, action: str, token: str) -> Attempt:
        return self._send(attempt.example, token, f"operations/{attempt.pk}/control", {"action": action})

    def _send(self, example: Example, token: str, path: str, request: object) -> Attempt:
        response = self.post(path, request, token)
        if response.status_code >= 400:
            state = {403: "forbidden", 500: "crashed"}.get(response.status_code, "refused")
            return Attempt(example, token, state, response.text)
        body = response.json()
        assert body["type"] == example.type
        return Attempt(
            example, token, body["state"], body["error"], body["id"], body["plan"].get("effects", [])
        )

    def _recover(self, example: Example) -> Attempt:
        """Use the command line, because the API does not offer this operation."""
        try:
            call_command("archive", "recover", stdout=StringIO(), stderr=StringIO())
        except CommandError as error:
            return Attempt(example, FULL_AUTHORITY, text=str(error))
        return Attempt(
            example, FULL_AUTHORITY, pk=self.row.operations.filter(kind="recovery").latest("pk").pk
        )

    def finish(self, attempt: Attempt) -> Attempt:
        if attempt.pk is not None:
            operation = run_until_finished(models.Operation.objects.get(pk=attempt.pk))
            attempt.state = operation.state
            attempt.text = operation.error
        return attempt
