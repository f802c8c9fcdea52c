"""Fair sharing of a process's resources."""

from __future__ import annotations

import asyncio

import pytest

from brokers.system.network.fair_budget import BudgetExceeded, FairBudget, FairSemaphore


def test_owner_gets_half_of_what_the_others_leave() -> None:
    budget = FairBudget(100)
    budget.acquire("anna", 50)
    with pytest.raises(BudgetExceeded):
        budget.acquire("anna")
    budget.acquire("bob", 25)
    assert [budget.available(owner) for owner in ("anna", "bob", "carol")] == [0, 0, 13]
    budget.release("anna", 50)
    assert budget.used == 25
    assert budget.available("bob") == 25


def test_owners_take_turns_and_canceled_tasks_free_their_place() -> None:
    semaphore = FairSemaphore(1, 9)
    started = []

    async def work(owner: str) -> None:
        async with semaphore.slot(owner):
            started.append(owner)

    async def scenario() -> None:
        async with semaphore.slot("first"):
            tasks = [asyncio.create_task(work(owner)) for owner in "aaaaab"]
            await asyncio.sleep(0)
            tasks[1].cancel()  # While it waits.
        tasks[0].cancel()  # After it was granted the slot.
        outcomes = await asyncio.gather(*tasks, return_exceptions=True)
        assert isinstance(outcomes[4], BudgetExceeded)
        await work("c")

    asyncio.run(scenario())
    assert started == ["b", "a", "a", "c"]
