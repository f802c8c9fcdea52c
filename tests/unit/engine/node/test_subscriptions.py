"""The release of a closed channel's consumers."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.queue_protocol.proxy_consumers import ProxyConsumers
from brokers.embedded.engine.node.listeners.subscriptions import Subscriptions
from brokers.embedded.engine.node.queues.ordered import ORDERED_PUBLISHES


@pytest.mark.parametrize(
    ("client", "attempted", "cluster_format", "expected"),
    [
        ("application", [], m.EVICTION_FORMAT - 1, m.Detach(1, 1, True)),
        ("application", [], m.EVICTION_FORMAT, m.Detach(1, 1, True, True)),
        ("application", [4, 3], m.EVICTION_FORMAT, m.Detach(1, 1, True)),
        ("application", [4, 3], m.ATTEMPTED_FORMAT, m.Detach(1, 1, True, False, ((3, 5),))),
        ("link", [3], m.ATTEMPTED_FORMAT, m.Detach(1, 1, True, True)),
        ("management", [3], m.ATTEMPTED_FORMAT, m.Detach(1, 1, True, True)),
    ],
)
def test_attempts_are_reported_as_far_as_the_format_allows(
    client: str, attempted: list[int], cluster_format: int, expected: m.Detach
) -> None:
    requests: list[m.Detach] = []
    proxy = Mock(group=1, send_to_leader=requests.append)
    proxy.consumers = ProxyConsumers(proxy, Mock(), Mock(), Mock())
    consumer = Mock(handle=1, no_ack=False, attempted=attempted)
    proxy.consumers.hold(consumer)
    properties = {ORDERED_PUBLISHES: True} if client == "link" else {}
    connection = Mock(is_direct=client == "management", client_properties=properties)
    subscriptions = Mock(Subscriptions, _peers=Mock(format=cluster_format), _current_proxy=lambda _: proxy)
    subscriptions._unattached = set()
    Subscriptions.release(subscriptions, Mock(connection=connection), [consumer])
    assert requests == [expected]
