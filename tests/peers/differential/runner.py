"""Runs a program on both brokers in lockstep, and shrinks a program on which they disagree."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import closing

from brokers.embedded.engine.core.amqp import methods as m
from tests.peers.differential.differences import Mismatch, explain
from tests.peers.differential.programs import EXCHANGES, QUEUES, Step
from tests.peers.differential.session import Session

CONVERGENCE_TIMEOUT_S = 0.3
"""Time allowed for a broker to catch up with the other, because deliveries and dead letters are asynchronous."""
CAREFUL_PAUSE_S = 0.1
"""The pause after each step of a run that confirms a mismatch."""
POLL_INTERVAL_S = 0.01


class Runner:
    """Compares the brokers at two AMQP ports. It deletes the program's queues and exchanges in ``vhost``."""

    def __init__(self, our_port: int, rabbitmq_port: int, vhost: str) -> None:
        self._ports = our_port, rabbitmq_port
        self._vhost = vhost

    def compare(self, program: Sequence[Step], pause_s: float = 0.0) -> Mismatch | None:
        """Return the first mismatch. The brokers' states differ after it, so the remaining steps are skipped."""
        our_port, rabbitmq_port = self._ports
        with (
            closing(Session(our_port, self._vhost)) as ours,
            closing(Session(rabbitmq_port, self._vhost)) as theirs,
        ):
            for session in (ours, theirs):
                _reset(session)
            for count, step in enumerate(program, 1):
                ours.execute(step)
                theirs.execute(step)
                time.sleep(pause_s)
                if not _converge(ours, theirs, CONVERGENCE_TIMEOUT_S + 10 * pause_s):
                    return Mismatch(program[:count], ours.observation, theirs.observation)
                if ours.is_closed:
                    break
        return None

    def find_unexplained(self, program: Sequence[Step]) -> Mismatch | None:
        """Return a shrunk mismatch that is reproducible and not deliberate, or None."""

        def check(steps: Sequence[Step], pause_s: float = 0.0) -> Mismatch | None:
            mismatch = self.compare(steps, pause_s)
            return None if mismatch is None or explain(mismatch) else mismatch

        # Both brokers may have agreed on an unfinished step, which only a slower run rules out.
        mismatch = check(program) and check(program, CAREFUL_PAUSE_S)
        if mismatch is None:
            return None
        return check(shrink(mismatch, check).program, CAREFUL_PAUSE_S) or mismatch


def shrink(mismatch: Mismatch, check: Callable[[Sequence[Step]], Mismatch | None]) -> Mismatch:
    """Remove ever smaller runs of steps for as long as ``check`` still finds a mismatch (delta debugging)."""
    size = len(mismatch.program) // 2
    while size:
        start = 0
        while start < len(mismatch.program) - 1:
            *steps, last = mismatch.program
            if smaller := check([*steps[:start], *steps[start + size :], last]):
                mismatch = smaller
            else:
                start += size
        size //= 2
    return mismatch


def _reset(session: Session) -> None:
    for queue in QUEUES:
        session.administer(m.QueueDelete(queue))
    for exchange in (*EXCHANGES, "missing"):
        session.administer(m.ExchangeDelete(exchange))


def _converge(ours: Session, theirs: Session, timeout_s: float) -> bool:
    deadline = time.monotonic() + timeout_s
    while True:
        is_last_attempt = time.monotonic() > deadline
        ours.observe()
        theirs.observe()
        if ours.observation == theirs.observation:
            return True
        if is_last_attempt:
            return False
        time.sleep(POLL_INTERVAL_S)
