"""A link's client against a broker that floods it or quotes its password."""

from __future__ import annotations

import asyncio
import ssl
from itertools import count
from unittest.mock import MagicMock, Mock

import pytest

from brokers.embedded.engine.core.accounting import Owner, ResourceAccount
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.frames import HEARTBEAT, content_frames, method_frame
from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from brokers.embedded.engine.core.links.frames import FRAME_MAX
from brokers.embedded.engine.core.links.uri import AmqpUri
from brokers.embedded.engine.core.metadata.parameters import Parameter
from brokers.embedded.engine.links import link
from brokers.embedded.engine.links.client import Client, LinkError
from brokers.embedded.engine.links.host import get_tls_context
from brokers.embedded.engine.links.shovel import Shovel, find_shovels
from brokers.embedded.engine.node.pacing import Lane, current_lane
from brokers.embedded.engine.node.scheduler import Scheduler


def receive(data: bytes, owner: Owner | None = None) -> Client:
    reader = asyncio.StreamReader()
    reader.feed_data(data)
    reader.feed_eof()
    return Client(reader, Mock(), AmqpUri.parse("amqp://app:hunter%402@east"), owner)


def test_remote_texts_have_no_password_or_control_character() -> None:
    async def run() -> None:
        methods = m.ConnectionBlocked("wrong\0hunter@2"), m.ConnectionClose(403, "wrong\x1bhunter@2")
        client = receive(b"".join(method_frame(0, method) for method in methods))
        with pytest.raises(LinkError, match=r"^wrong \*+$"):
            await client.wait_for_failure()
        assert client.blocked_reason.endswith("wrong ********")

    asyncio.run(run())


@pytest.mark.parametrize("password", ["", "app", "e"])
def test_weak_passwords_do_not_garble_errors(password: str) -> None:
    text = "refused for user 'app'"
    assert AmqpUri.parse(f"amqp://app:{password}@east").redact(text) == text


def test_floods_are_processed_in_separate_iterations() -> None:
    async def run() -> None:
        def turn() -> None:
            scheduler.slice.run_deferred()
            scheduler.end_turn()

        scheduler = Scheduler(asyncio.get_running_loop(), turn)
        finished = [0]
        scheduler.slice.clock = count(0.0).__next__
        current_lane.set(Lane(scheduler, None))
        clients = [receive(HEARTBEAT * 1000) for _ in range(10)]
        for _ in range(100):
            await asyncio.sleep(0)
            finished.append(sum(bool(client.error) for client in clients))
        assert set(finished) == set(range(11))

    asyncio.run(run())


def test_a_large_message_waits_until_it_fits_in_the_share_of_the_link() -> None:
    async def run() -> None:
        body = bytes(2 << 20)
        account = ResourceAccount(2 << 20)
        method = method_frame(1, m.BasicReturn(312, "", "", ""))[7:-1]
        frames = content_frames(1, method, encode_header(BasicProperties(), len(body)), body, FRAME_MAX)
        account.create_owner("/", "link").reserve_message(1)
        client = receive(b"".join(frames), account.create_owner("/", "link"))
        client.on_message = on_message = Mock()
        for _ in range(100):
            await asyncio.sleep(0)
        on_message.assert_not_called()
        assert client.is_awaiting_memory
        account.capacity = 8 << 20
        with pytest.raises(LinkError, match="closed"):
            await client.wait_for_failure()
        on_message.assert_called_once()
        assert account.used == 1

    asyncio.run(run())


def test_links_share_a_tls_context_that_verifies_by_default() -> None:
    insecure, east, west = (
        get_tls_context(AmqpUri.parse(f"amqps://{rest}"))
        for rest in ("east?verify=verify_none", "east", "west?heartbeat=1")
    )
    assert east is west is not insecure
    assert east.verify_mode == ssl.CERT_REQUIRED
    assert east.check_hostname


@pytest.mark.parametrize("unsent", [[], [b"message"]])
def test_a_destination_that_does_not_read_is_reported(
    monkeypatch: pytest.MonkeyPatch, unsent: list[bytes]
) -> None:
    monkeypatch.setattr(link, "time", clock := Mock(monotonic=float, time=float))
    value = {"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://east", "ack-mode": "on-publish"}
    [spec] = find_shovels(Mock(parameters={"s": Parameter("/", "shovel", "s", value)}))
    shovel = Shovel(MagicMock(), spec)
    shovel.destination = Mock(unsent=unsent, blocked_reason="")
    clock.monotonic = lambda: link.CONFIRM_OVERDUE_S + 1
    shovel.update_status()
    assert (shovel.row.state == "blocked") == bool(unsent)
