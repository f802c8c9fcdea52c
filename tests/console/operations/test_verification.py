"""The framework verifies the result of every operation, and rejects risks that were not accepted."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final

import pytest
from django.core.management import CommandError, call_command
from django.test import Client

from brokers.domain.effects import Effect, side_effect
from brokers.domain.errors import ClusterUnavailable, RequestRejected
from brokers.features.nodes.operations.leadership import Failover
from brokers.framework.operations import OPERATION_TYPES, runner
from brokers.framework.operations.transfers import MessageTransfer
from brokers.management.common import PARTIAL_EXIT_STATUS
from brokers.models import Cluster, Operation
from tests.console.dialogs import confirm, risk_values

ORDERS: Final = {"vhost": "/", "name": "orders"}
DIALOG_URL: Final = "/clusters/local/queues/~2F/orders/failover/"
PROBLEMS: Final = [f"Item {number} is missing." for number in range(10)]

Verifier = Callable[[], Iterable[str]]


@pytest.fixture
def verify_with(row: Cluster, monkeypatch: pytest.MonkeyPatch) -> Callable[[Verifier], None]:
    """Return a function that replaces the verification of the ``failover`` operation."""
    return lambda verifier: monkeypatch.setattr(Failover, "verify_result", lambda *args: verifier())


@pytest.fixture
def risky(row: Cluster, monkeypatch: pytest.MonkeyPatch) -> list[Effect]:
    """Make the ``failover`` operation report two risks, and return them."""
    risks = [
        side_effect("drop", "max-length", "The queue may drop messages."),
        side_effect("reorder", "priority", "The order may change."),
    ]
    monkeypatch.setattr(Failover, "side_effects", lambda *args: risks)
    return risks


def fail_over(row: Cluster, **params: Any) -> Operation:
    return runner.run(runner.plan_and_confirm(Failover(), row, {**ORDERS, **params}))


def test_a_discrepancy_fails_the_operation(row: Cluster, verify_with: Callable[[Verifier], None]) -> None:
    verify_with(lambda: PROBLEMS[:1])
    operation = fail_over(row)
    assert operation.state == Operation.State.FAILED
    assert operation.error == PROBLEMS[0]


def test_a_partial_operation_lists_every_problem(
    row: Cluster, verify_with: Callable[[Verifier], None], viewer: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    verify_with(lambda: PROBLEMS)
    monkeypatch.setattr(Failover, "can_be_partial", True)
    with pytest.raises(CommandError) as raised:
        call_command("operate", "failover", "--vhost=/", "--name=orders")
    operation = Operation.objects.get()
    page = viewer.get(f"/clusters/local/operations/{operation.pk}/").content.decode()
    assert operation.state == Operation.State.PARTIAL
    assert raised.value.returncode == PARTIAL_EXIT_STATUS
    assert all(problem in str(raised.value) and problem in page for problem in PROBLEMS)


def test_a_result_that_cannot_be_read_is_not_a_success(
    row: Cluster, verify_with: Callable[[Verifier], None]
) -> None:
    def unavailable() -> Iterable[str]:
        raise ClusterUnavailable("no node answers")

    verify_with(unavailable)
    operation = fail_over(row)
    assert operation.state == Operation.State.FAILED
    assert "could not be verified (no node answers)" in operation.error


def test_verification_is_repeated_until_the_outcome_appears(
    row: Cluster, verify_with: Callable[[Verifier], None]
) -> None:
    results = iter([PROBLEMS, PROBLEMS, []])
    verify_with(lambda: next(results))
    assert fail_over(row).state == Operation.State.DONE


@pytest.mark.usefixtures("risky")
def test_every_type_of_risk_must_be_accepted(row: Cluster) -> None:
    with pytest.raises(
        RequestRejected, match=r"^The queue may drop messages\. To proceed.*pass --accept-risk loss \("
    ):
        fail_over(row, accept_risks=["reordering"])
    assert not Operation.objects.exists()
    operation = fail_over(row, accept_risks=["loss", "reordering"])
    assert operation.state == "done"
    assert operation.params["accept_risks"] == ["loss", "reordering"]


@pytest.mark.usefixtures("risky")
def test_command_accepts_the_options_that_the_error_suggests(capsys: pytest.CaptureFixture[str]) -> None:
    command = ("operate", "failover", "--vhost=/", "--name=orders")
    with pytest.raises(CommandError, match="pass --accept-risk loss --accept-risk reordering"):
        call_command(*command, "--dry-run")
    assert "Risk of loss: The queue may drop messages." in capsys.readouterr().out
    call_command(*command, "--accept-risk", "loss", "--accept-risk", "reordering")
    assert Operation.objects.get().state == Operation.State.DONE


@pytest.mark.slow
def test_the_dialog_asks_to_accept_each_risk(operator: Client, risky: list[Effect]) -> None:
    dialog = operator.get(DIALOG_URL).content.decode()
    assert risky[0].text in dialog
    loss, reordering = risk_values(dialog)
    assert (
        "Accept the risks to proceed"
        in confirm(operator, DIALOG_URL, {"accept_risks": [loss]}).content.decode()
    )
    # An acceptance covers only the risk that the user has seen.
    risky[0] = side_effect("drop", "message-ttl", "The messages would expire.")
    dialog = confirm(operator, DIALOG_URL, {"accept_risks": [loss, reordering]}).content.decode()
    assert not Operation.objects.exists()
    confirm(operator, DIALOG_URL, {"accept_risks": risk_values(dialog), "typed": "orders", "reason": "test"})
    page = operator.get(f"/clusters/local/operations/{Operation.objects.get().pk}/").content.decode()
    assert f"Accepted risk: {risky[0].text}" in page


def test_operations_that_carry_messages_share_the_checks() -> None:
    transfer_types = {name for name, kind in OPERATION_TYPES.items() if isinstance(kind, MessageTransfer)}
    assert transfer_types >= {"move-queue", "move-vhost", "redrive", "replay", "restore", "convert-to-quorum"}
    assert transfer_types >= {"migrate-vhost", "roll-back-migration"}
    assert all(
        "accept_risks" in OPERATION_TYPES[name].parameter_model.public_fields() for name in transfer_types
    )
