"""The thread that keeps queues from expiring."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from brokers.domain.errors import ClusterUnavailable
from brokers.features.moves.expiry import ExpiryRenewer, select_expiring
from tests.console.fakes.cluster import FakeCluster, queue
from tests.timeouts import until
from tests.virtual_clock import VirtualClock


def test_the_renewer_outlasts_an_error_and_does_not_recreate_a_deleted_queue(
    virtual_clock: VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    brief = queue("brief", arguments={"x-expires": 4000})
    cluster = FakeCluster(brief, queue("lasting"))
    declare = Mock()
    find = Mock(side_effect=[ClusterUnavailable("no node answers"), brief, None])
    monkeypatch.setattr(cluster.topology(), "declare_queue", declare)
    monkeypatch.setattr(cluster, "find_queue", find)

    def wait_for_check(number: int) -> None:
        virtual_clock.advance(1.5)
        until(lambda: find.call_count == number, "the queue is checked")

    virtual_clock.freeze()
    with ExpiryRenewer() as renewer:
        renewer.renew(select_expiring(cluster, cluster.snapshot().queues))
        for number in (1, 2, 3):
            wait_for_check(number)
    assert [call.args for call in declare.call_args_list] == [brief.key, brief.key]
