"""The release of a closed channel's consumers."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from brokers.embedded.engine.core.queue_protocol.messages import EVICTION_FORMAT
from brokers.embedded.engine.node.listeners.subscriptions import Subscriptions


@pytest.mark.parametrize(
    ("is_evicted", "cluster_format", "is_reported"),
    [(True, EVICTION_FORMAT, True), (True, EVICTION_FORMAT - 1, False), (False, EVICTION_FORMAT, False)],
)
def test_eviction_is_reported_once_the_cluster_has_its_format(
    is_evicted: bool, cluster_format: int, is_reported: bool
) -> None:
    proxy, consumer = Mock(), Mock()
    subscriptions = Mock(Subscriptions, _peers=Mock(format=cluster_format), _current_proxy=lambda _: proxy)
    Subscriptions.release(subscriptions, Mock(connection=Mock(is_evicted=is_evicted)), [consumer])
    proxy.consumers.release.assert_called_once_with(consumer, is_evicted=is_reported)
