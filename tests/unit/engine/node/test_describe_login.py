"""A node vouches for a signed-in broker user only while its users are current."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from brokers.embedded.engine.control.api import DescribeLogin
from brokers.embedded.engine.control.protocol import UNAVAILABLE, ControlError
from brokers.embedded.engine.management.authentication import AuthenticationApi
from tests.unit.engine.node.support import assemble


def describe_unknown_user(*, has_majority: bool) -> object:
    ready = asyncio.Event()
    ready.set()
    metadata = SimpleNamespace(state=SimpleNamespace(users={}))
    local = SimpleNamespace(ready=ready, me=SimpleNamespace(name="node1"))
    lease = SimpleNamespace(is_valid=lambda: has_majority)
    api = assemble(AuthenticationApi, metadata=metadata, local=local, lease=lease)
    return asyncio.run(api.do_describe_login(DescribeLogin("ada")))


def test_node_without_a_majority_does_not_report_a_user_as_deleted() -> None:
    assert describe_unknown_user(has_majority=True) is None
    with pytest.raises(ControlError) as raised:
        describe_unknown_user(has_majority=False)
    assert raised.value.code == UNAVAILABLE
