"""A runner that freezes at any step, is replaced and wakes up again stores no message that the result omits."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any, Final

import pytest
from django.db import connection

from brokers.features.dead_letters import operations as dead_letter_operations
from brokers.framework.operations import OPERATION_TYPES
from brokers.framework.operations.leased_runner import LeasedRunner
from brokers.framework.operations.transfers import MessageTransfer
from brokers.models import Operation
from tests.cluster.operation_safety.examples import VHOST_EXAMPLES, Example
from tests.cluster.operation_safety.fixtures import VirtualHost
from tests.cluster.operation_safety.rules import FULL_AUTHORITY
from tests.cluster.operation_safety.site import Site
from tests.operations import run_until_finished
from tests.timeouts import until

EXAMPLES: Final = {
    example.type: example
    for example in reversed(VHOST_EXAMPLES)
    if isinstance(OPERATION_TYPES[example.type], MessageTransfer) and not (example.variant or example.refusal)
}
"""The plain example of each type of operation that publishes messages."""
QUICK_TYPES: Final = ("import-messages", "redrive", "replay", "retry-tasks")
MAX_STEPS: Final = 40


@dataclass
class Freeze:
    """Stops a runner after its use of the lease number ``step``, when it is about to act on that answer."""

    step: int
    uses: int = 0
    is_frozen: threading.Event = field(default_factory=threading.Event)
    wake: threading.Event = field(default_factory=threading.Event)


_thread = threading.local()
_start_lock = threading.Lock()


@pytest.fixture(autouse=True)
def _freezable_runners(monkeypatch: pytest.MonkeyPatch) -> None:
    def wrap(method: Callable[..., None]) -> Callable[..., None]:
        def call(runner: LeasedRunner, **changes: Any) -> None:
            method(runner, **changes)
            if (freeze := getattr(_thread, "freeze", None)) is not None:
                freeze.uses += 1
                if freeze.uses == freeze.step:
                    freeze.is_frozen.set()
                    freeze.wake.wait()

        return call

    for name in ("check_lease", "write"):
        monkeypatch.setattr(LeasedRunner, name, wrap(getattr(LeasedRunner, name)))
    monkeypatch.setattr(dead_letter_operations, "POLL_INTERVAL_S", 0.0)


@dataclass(frozen=True)
class Trial:
    step: int
    operation: Operation
    uses: int
    messages: Counter[str]
    """The number of messages in each queue of both clusters."""
    leftovers: list[str]
    """The shovels that a runner has started after its successor finished."""

    @property
    def summary(self) -> str:
        return self.operation.step.replace(f"{self.operation.type_name}-{self.step}", "the virtual host")


def run_trial(site: Site, example: Example, step: int) -> Trial:
    """Run ``example`` in its own virtual host. With ``step`` 0, the runner never freezes."""
    vhost = VirtualHost(site, f"{example.type}-{step}", example.fixtures)
    vhost.declare()
    vhost.declare_late()
    with _start_lock:  # The site finds the variables by the example's name.
        site.vhosts[example.vhost] = vhost
        attempt = site.start(example, FULL_AUTHORITY)
    assert attempt.pk, attempt
    row = Operation.objects.filter(pk=attempt.pk)
    freeze = Freeze(step)

    def run_first() -> None:
        _thread.freeze = freeze
        try:
            run_until_finished(row.get())
        finally:
            connection.close()

    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(run_first)
        try:
            until(lambda: freeze.is_frozen.is_set() or first.done(), "the runner freezes or ends")
            while row.get().state in Operation.OPEN_STATES:
                row.update(leased_until=None)
                run_until_finished(row.get())
        finally:
            freeze.wake.set()
        first.result()
    return Trial(
        step,
        row.get(),
        freeze.uses,
        count_messages(site, vhost.name),
        sorted(site.row.adapter().shovels().started(vhost.name)),
    )


def count_messages(site: Site, vhost: str) -> Counter[str]:
    counts = Counter[str]()
    for cluster in (site.cluster, site.remote):
        for queue in cluster.snapshot()["queues"]:
            if queue["vhost"] == vhost:
                page = cluster.control.call("browse", {"vhost": vhost, "name": queue["name"]})
                counts[f"{cluster.config.home.name} {queue['name']}"] = len(page["messages"])
    return counts


@pytest.mark.parametrize(
    "types",
    [
        pytest.param(QUICK_TYPES, id="quick"),
        *(
            pytest.param([name], id=name, marks=pytest.mark.slow)
            for name in sorted(EXAMPLES.keys() - QUICK_TYPES)
        ),
    ],
)
def test_takeover_at_each_step_stores_every_message_once(site: Site, types: list[str]) -> None:
    controls = dict(zip(types, site.map(lambda name: run_trial(site, EXAMPLES[name], 0), types), strict=True))
    cases = [(name, step) for name in types for step in range(1, min(controls[name].uses, MAX_STEPS) + 1)]
    trials = site.map(lambda case: run_trial(site, EXAMPLES[case[0]], case[1]), cases)
    violations = []
    for (name, step), trial in zip(cases, trials, strict=True):
        control = controls[name]
        assert control.operation.state == "done", control.operation.error
        assert not control.leftovers
        expected = (control.operation.state, control.summary, control.messages, control.leftovers)
        actual = (trial.operation.state, trial.summary, trial.messages, trial.leftovers)
        if actual != expected:
            violations.append(
                f"{name}, frozen at step {step}: {actual} {trial.operation.error}, expected {expected}"
            )
    if violations:
        pytest.fail("\n".join(violations), pytrace=False)
