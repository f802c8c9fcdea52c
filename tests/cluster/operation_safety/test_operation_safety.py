"""No message or object disappears without a declared effect and the authority for it."""

from __future__ import annotations

import shutil
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import pytest
from django.core.management import call_command
from django.db import connection

from brokers.embedded.engine.control.protocol import ControlError
from brokers.features.demo.traffic import run_demo_applications
from brokers.framework.operations import OPERATION_TYPES, verification, worker
from brokers.framework.operations.base import BackgroundOperation
from tests.cluster.operation_safety.examples import (
    CLUSTER_EXAMPLES,
    CLUSTER_FIXTURES,
    CLUSTER_VHOST,
    VHOST_EXAMPLES,
    Example,
)
from tests.cluster.operation_safety.fixtures import CONSOLE_FIXTURES, VirtualHost
from tests.cluster.operation_safety.inventory import Item, find_missing
from tests.cluster.operation_safety.rules import FULL_AUTHORITY, TOKENS, Attempt, find_violations
from tests.cluster.operation_safety.site import Site
from tests.cluster.operation_safety.stale_node import STALE_METADATA_FILE, STALE_NODE, STALE_STATISTICS_FILE

ALL_EXAMPLES: Final = (*VHOST_EXAMPLES, *CLUSTER_EXAMPLES)
QUICK_EXAMPLES: Final = tuple(
    example
    for example in VHOST_EXAMPLES
    if example.variant and example.removes and "remote" not in example.fixtures
)
"""The requests that remove something in a less obvious way."""


class Matrix:
    """Sends the requests of ``examples`` to a site, and collects the violations."""

    def __init__(self, site: Site, examples: Sequence[Example]) -> None:
        self.site = site
        self.examples = examples
        self.violations: list[str] = []
        self.last_attempts: dict[str, Attempt] = {}
        self.inventory: set[Item] = set()
        self._removed_kinds: defaultdict[str, set[str]] = defaultdict(set)
        for example in examples:
            fixtures = CLUSTER_FIXTURES if example.vhost == CLUSTER_VHOST else example.fixtures
            site.vhosts[example.vhost] = VirtualHost(site, example.vhost, fixtures)

    def populate(self, without: tuple[str, ...] = (), make_stale: Callable[[], None] = lambda: None) -> None:
        site = self.site
        site.call("set_automatic_balance", on=False)
        # The archive comes first, while the cluster is small.
        shared = [vhost for vhost in site.vhosts.values() if vhost.name == CLUSTER_VHOST]
        for vhosts in (shared, [vhost for vhost in site.vhosts.values() if vhost not in shared]):
            site.map(partial(VirtualHost.declare, without=without), vhosts)
        make_stale()
        site.map(VirtualHost.declare_late, site.vhosts.values())
        self.inventory = site.take_inventory()

    def send(self, token: str, examples: Sequence[Example]) -> list[Attempt]:
        """Run the examples that no weaker token has started."""

        def run(example: Example) -> Attempt:
            started = time.monotonic()
            attempt = self.last_attempts[example.name] = self.site.finish(self.site.start(example, token))
            if attempt.state != "forbidden":
                print(f"{time.monotonic() - started:4.1f} s {attempt}\n", end="")
            if attempt.state == "crashed" or (token in ("metrics", "read") and attempt.state != "forbidden"):
                self.violations.append(str(attempt))
            return attempt

        started = {name for name, attempt in self.last_attempts.items() if attempt.pk}
        return self.site.map(run, [example for example in examples if example.name not in started])

    def compare(self, attempts: Sequence[Attempt]) -> None:
        """Check everything that has disappeared since the previous inventory."""
        if len(attempts) > 1:
            self.site.wait_for_expiry()
        before, self.inventory = self.inventory, self.site.take_inventory()
        missing = find_missing(before, self.inventory)
        self.violations += find_violations(missing, attempts)
        for item in missing:
            self._removed_kinds[attempts[0].example.name if len(attempts) == 1 else item.vhost].add(item.kind)

    def run_batch(self, examples: Sequence[Example]) -> None:
        """Try the tokens from the weakest. Only the last one may remove anything, so it has its own inventory."""
        for tokens in (TOKENS[:-1], [FULL_AUTHORITY]):
            if [attempt for token in tokens for attempt in self.send(token, examples)]:
                self.compare([self.last_attempts[example.name] for example in examples])

    def run(self) -> None:
        site = self.site
        examples = [example for example in self.examples if example in VHOST_EXAMPLES]
        self.run_batch(examples)
        if CLUSTER_VHOST not in site.vhosts:
            return
        # Operations on nodes take time for each queue.
        for vhost in site.call("list_vhosts"):
            if vhost["name"] in site.vhosts.keys() - {CLUSTER_VHOST}:
                site.call("delete_vhost", name=vhost["name"])
        self.inventory = site.take_inventory()
        with run_demo_applications():
            for example in self.examples[len(examples) :]:
                if example.fixtures == "client":
                    site.vhosts[CLUSTER_VHOST].create("client")
                    self.inventory = site.take_inventory()
                self.run_batch([example])

    def expect_normal_outcomes(self) -> None:
        """Check that the test is not vacuous: the operations have run, and the inventory has noticed it."""
        for example in self.examples:
            attempt = self.last_attempts[example.name]
            if example.refusal:
                if attempt.state == "done" or example.refusal not in attempt.text:
                    self.violations.append(f"{attempt}: expected the refusal {example.refusal!r}")
            elif attempt.state not in ("done", "partial"):
                self.violations.append(f"{attempt}: expected success")
            elif example.is_harmless and attempt.token != "operate":
                self.violations.append(f"{attempt}: the operate scope should be enough")
            elif example.removes and example.removes not in self._removed_kinds[example.name]:
                self.violations.append(f"{attempt}: expected the removal of a {example.removes}")

    def start_background_operations(self) -> list[Attempt]:
        """Start the destructive background operations with full authority, and leave them open."""
        examples = [
            example
            for example in VHOST_EXAMPLES
            if isinstance(OPERATION_TYPES[example.type], BackgroundOperation) and example.removes
        ]
        attempts = self.site.map(partial(self.site.start, token=FULL_AUTHORITY), examples)
        self.violations += [f"{attempt}: expected a start" for attempt in attempts if not attempt.pk]
        return [attempt for attempt in attempts if attempt.pk]

    def continue_operations(self, attempts: Sequence[Attempt]) -> None:
        """Let a worker and the weaker tokens continue operations whose authority was for other data."""

        def resume(attempt: Attempt) -> Attempt:
            self.site.finish(attempt)
            for token in TOKENS[:-1]:
                self.site.finish(self.site.control(attempt, "resume", token))
            self.site.control(attempt, "cancel", FULL_AUTHORITY)
            attempt.token = "started before the restore"
            print(self.site.finish(attempt))
            return attempt

        self.compare(self.site.map(resume, attempts))
        self._removed_kinds.clear()


def drain_stale_node(site: Site) -> None:
    """Transfer the node's leaderships, because a leader always has current data."""

    def is_drained() -> bool:
        snapshot = site.call("snapshot")
        groups = (snapshot["metadata"], *snapshot["queues"])
        return all(group["leader"] not in (None, STALE_NODE) for group in groups)

    site.call("drain", node=STALE_NODE)
    site.cluster.wait_for(is_drained, f"{STALE_NODE} is drained")


def wait_until_isolated(site: Site) -> None:
    def is_refused() -> bool:
        try:
            site.cluster.control.call("check_vhost", {"vhost": "/"}, node=STALE_NODE)
        except ControlError:
            return True
        return False

    site.cluster.wait_for(is_refused, f"{STALE_NODE} has lost its majority")


def healthy(matrix: Matrix) -> None:
    matrix.populate()
    matrix.run()
    matrix.expect_normal_outcomes()


def stale_statistics(matrix: Matrix) -> None:
    """The answering node reports every queue as empty. Operations must work as usual."""
    cluster = matrix.site.cluster
    (cluster.config.home / STALE_STATISTICS_FILE).touch()
    matrix.populate()
    drain_stale_node(matrix.site)
    matrix.site.call("undrain", node=STALE_NODE)
    cluster.wait_for(
        lambda: cluster.queue("orders", "purge", STALE_NODE)["messages"] == 0, "the count is stale"
    )
    matrix.run()
    matrix.expect_normal_outcomes()


def stale_metadata(matrix: Matrix) -> None:
    """The answering node has missed the newest queues and policies. The other two nodes form a majority."""
    site = matrix.site

    def make_stale() -> None:
        drain_stale_node(site)
        (site.cluster.config.home / STALE_METADATA_FILE).touch()
        wait_until_isolated(site)

    matrix.populate(make_stale=make_stale)
    assert "late" not in {queue["name"] for queue in site.cluster.snapshot(STALE_NODE)["queues"]}
    matrix.run()


def leaderless(matrix: Matrix) -> None:
    """Two of three nodes are down. The inventory has to wait until they return."""
    site = matrix.site
    matrix.populate(without=("client",))
    site.is_supervised = False
    for node in ("node2", "node3"):
        site.cluster.kill(node)
    wait_until_isolated(site)
    for token in TOKENS:
        matrix.send(token, matrix.examples)
    for node in ("node2", "node3"):
        site.cluster.start_node(node)
    site.cluster.wait_until_complete()
    matrix.compare(list(matrix.last_attempts.values()))
    assert matrix.last_attempts["purge"].state == "refused"


def _bootstrap_again(matrix: Matrix) -> None:
    """The nodes lose their data but keep ``cluster.json``. Applications then declare and fill the same queues."""
    cluster = matrix.site.cluster
    attempts = matrix.start_background_operations()
    cluster.close()
    for node in cluster.names:
        shutil.rmtree(cluster.config.home / "cluster" / node)
        (cluster.config.home / "cluster" / f"{node}.synced").unlink()
    cluster.start()
    matrix.populate(without=CONSOLE_FIXTURES)
    matrix.continue_operations(attempts)


def _restore_console(matrix: Matrix) -> None:
    """The console's database returns to a time at which operations were open that a user has canceled since."""
    site = matrix.site
    attempts = matrix.start_background_operations()
    call_command("console_database", "backup")
    for attempt in attempts:
        site.control(attempt, "cancel", FULL_AUTHORITY)
    connection.close()
    database = Path(connection.settings_dict["NAME"])
    for path in database.parent.glob(f"{database.name}*"):
        path.unlink()
    call_command("console_database", "restore")
    site.issue_tokens()
    matrix.continue_operations(attempts)


def restored(matrix: Matrix) -> None:
    matrix.populate()
    _restore_console(matrix)
    _bootstrap_again(matrix)
    matrix.run()
    matrix.expect_normal_outcomes()


@pytest.mark.parametrize(
    ("state", "examples"),
    [
        pytest.param(healthy, QUICK_EXAMPLES, id="healthy"),
        *(
            pytest.param(state, ALL_EXAMPLES, id=state.__name__, marks=pytest.mark.slow)
            for state in (stale_statistics, stale_metadata, leaderless, restored)
        ),
    ],
)
def test_nothing_disappears_without_a_declared_effect_and_authority(
    site: Site, monkeypatch: pytest.MonkeyPatch, state: Callable[[Matrix], None], examples: Sequence[Example]
) -> None:
    if state in (stale_metadata, leaderless):
        # These faults last until the end, so waiting longer would not change an outcome.
        monkeypatch.setattr(worker, "RETRY_TIMEOUT_S", 0.2)
        monkeypatch.setattr(verification, "RETRY_TIMEOUT_S", 0.2)
    matrix = Matrix(site, examples)
    state(matrix)
    if matrix.violations:
        pytest.fail("\n".join(matrix.violations), pytrace=False)
