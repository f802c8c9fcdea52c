"""A stored permission does not open the reserved virtual host."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST, Permission
from brokers.embedded.engine.node.listeners.broker import NodeBroker


def test_a_stored_permission_is_ignored() -> None:
    metadata = Metadata()
    for command in (
        commands.SetVhost(CONSOLE_VHOST, "", ()),
        commands.SetUser("anna", None, None),
        commands.SetPermissions("anna", CONSOLE_VHOST, Permission(".*", ".*", ".*")),
    ):
        assert metadata.apply(command).error is None
    answers: list[Any] = []
    NodeBroker.open(
        Mock(_metadata=metadata), Mock(is_released=False, user="anna"), CONSOLE_VHOST, answers.append
    )
    assert [answer and answer.code for answer in answers] == [530]
