"""Password checks against the internal users."""

from __future__ import annotations

from brokers.embedded.engine.core.metadata.login_throttle import FAILURES_BEFORE_DELAY
from tests.unit.engine.node.harness import Broker, Run
from tests.unit.engine.node.test_token_logins import close_code, start_login
from tests.unit.virtual_time import get_loop, until


def test_a_throttled_login_is_held_only_while_its_connection_is_open(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        logins = broker.node.broker.logins
        loop = get_loop()
        for _ in range(FAILURES_BEFORE_DELAY + 3):
            logins.throttle.record("guest", "127.0.0.1", loop.time(), is_correct=False)
        delay_s = logins.throttle.delay("guest", "127.0.0.1", loop.time())
        assert delay_s
        due = loop.time() + delay_s
        leaving = start_login(broker, "wrong", "guest")
        staying = start_login(broker, "wrong", "guest")
        await until(lambda: len(logins.waiting) == 2)
        leaving.socket.connection_lost(None)
        await until(lambda: logins.failed == 1)
        assert loop.time() < due
        assert await close_code(staying) == 403
        assert loop.time() >= due
        assert logins.failed == 2
        assert not logins.waiting

    run(scenario)
