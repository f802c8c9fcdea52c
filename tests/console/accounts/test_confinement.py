"""An operation of a limited role cannot send messages elsewhere, even if it checks nothing itself."""

from __future__ import annotations

from io import BytesIO
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from django.contrib.auth.models import Group

from brokers.adapters.exported_messages import encode_exported
from brokers.adapters.interfaces.dead_letters import RedriveTarget
from brokers.adapters.interfaces.retained import ReplayTarget
from brokers.domain.effects import Effect
from brokers.domain.entries import MessageBlock
from brokers.domain.errors import RequestRejected
from brokers.features.messages.uploads import store_upload
from brokers.framework.operations import OPERATION_TYPES, runner
from brokers.framework.operations.base import Plan
from brokers.framework.operations.confinement import adapter_for
from brokers.framework.permissions.authorization import OPERATE, VIEW, AccessDenied
from brokers.models import Cluster, RoleLimit
from mqconsole.accounts.models import User
from mqconsole.accounts.roles import permissions_named

OWN = ("/", "own")
OTHER = ("/", "other")


@pytest.fixture
def adapter(row: Cluster, monkeypatch: pytest.MonkeyPatch) -> Mock:
    adapter = Mock(uid=lambda: "cluster-id")
    monkeypatch.setattr(Cluster, "adapter", lambda self: adapter)
    return adapter


@pytest.fixture
def limited(adapter: Mock) -> Cluster:
    user = User.objects.create_user("alice")
    role = Group.objects.create(name="limited")
    role.permissions.set(permissions_named((VIEW, OPERATE)))
    RoleLimit.objects.create(role=role, queues="own")
    user.groups.add(role)
    return Cluster.objects.accessible_to(user, VIEW, "local")[0]


@pytest.fixture
def confined(limited: Cluster) -> Any:
    kind = OPERATION_TYPES["discard"]
    return adapter_for(
        runner.confirm(
            kind,
            limited,
            Plan(effects=[Effect("create", "message")], params=kind.load({"vhost": "/", "name": "own"})),
        )
    )


def block_of(**fields: object) -> bytes:
    message = encode_exported({"payload": "x", **fields})
    return MessageBlock(0, 0, [len(message)], message).encode()


@pytest.mark.parametrize(
    "name", ["CC", "BCC", "x-death", "NServiceBus.FailedQ", "MT-Fault-InputAddress", "x-original-exchange"]
)
def test_routing_headers_are_rejected(confined: Any, name: str) -> None:
    properties = {"headers": {name: ["other"]}}
    with pytest.raises(RequestRejected):
        confined.messages().publish("/", "", "own", b"", properties)
    with pytest.raises(RequestRejected):
        confined.content().write(OWN, block_of(**properties), None, None)
    with pytest.raises(RequestRejected):
        confined.dead_letters().redrive(
            OWN, "", None, 0, 1, RedriveTarget(queue="own"), edit={"properties": properties}
        )


def test_undeclared_destinations_are_rejected(confined: Any) -> None:
    for route in (("", "other"), ("amq.topic", "own")):
        with pytest.raises(RequestRejected):
            confined.messages().publish("/", *route, b"")
    with pytest.raises(RequestRejected):
        confined.content().write(OTHER, block_of(), None, None)
    for target in (RedriveTarget(), RedriveTarget(queue="other"), RedriveTarget("", queue="own")):
        with pytest.raises(RequestRejected):
            confined.dead_letters().redrive(OWN, "", None, 0, 1, target)
    with pytest.raises(RequestRejected):
        confined.retained().replay("", OWN, (0, 1), None, ReplayTarget(*OTHER), 0)


def test_messages_that_enter_another_queue_are_readdressed(confined: Any, adapter: Mock) -> None:
    confined.content().write(OWN, block_of(exchange="shop", routing_key="other"), None, None)
    assert adapter.content().write.call_args.args[1] == block_of(routing_key="own")
    confined.dead_letters().redrive(OTHER, "", None, 0, 1, RedriveTarget(queue="own"))
    assert adapter.dead_letters().redrive.call_args.args[5].is_readdressed
    for source in (OWN, OTHER):
        confined.retained().replay("", source, (0, 1), None, ReplayTarget(*OWN), 0)
        assert adapter.retained().replay.call_args.args[4].is_readdressed is (source != OWN)


def test_an_upload_with_routing_headers_is_denied(limited: Cluster, settings: Any, tmp_path: Path) -> None:
    settings.MQ_BACKUPS = str(tmp_path)
    assert store_upload(limited, OWN, BytesIO(b'{"payload": "", "routing_key": "other"}')).messages == 1
    with pytest.raises(AccessDenied):
        store_upload(limited, OWN, BytesIO(b'{"payload": "", "headers": {"CC": ["other"]}}'))
