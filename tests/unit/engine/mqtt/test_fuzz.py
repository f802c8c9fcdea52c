"""No input causes an internal error or leaks memory, and the result does not depend on how the input is split."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.properties import (
    BasicProperties,
    check_header,
    decode_properties,
    encode_header,
    parse_expiration,
)
from brokers.embedded.engine.core.extensions import RECIPIENT
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.mqtt import Subscription
from brokers.embedded.engine.core.mqtt import messages, packets, topics
from brokers.embedded.engine.core.mqtt.copies import HeaderTemplate, build_recipient
from brokers.embedded.engine.core.mqtt.packets import Property, encode_binary, encode_packet, with_length
from brokers.embedded.engine.core.mqtt.recipients import read_recipient
from brokers.embedded.engine.core.routing.budget import WorkBudget
from brokers.embedded.engine.core.routing.topic import TopicTrie
from tests.hypothesis_profiles import scale_examples
from tests.sim.system.mqtt.codec import Codec
from tests.unit.engine import value_strategies
from tests.unit.engine.amqp import strategies as amqp
from tests.unit.engine.amqp.recording import protocol_error
from tests.unit.engine.mqtt.node import QUEUE, FakeSessionService

pytestmark = pytest.mark.slow


def join(*parts: bytes | st.SearchStrategy[bytes]) -> st.SearchStrategy[bytes]:
    return st.tuples(*(st.just(part) if isinstance(part, bytes) else part for part in parts)).map(b"".join)


def texts(*values: str) -> st.SearchStrategy[bytes]:
    odd = ["", "\0", "#/+", "$share/", "$share/g", "é" * 128, "x" * 255, "a.*/" * 70]
    return st.sampled_from([*map(encode_binary, [*values * 12, *odd]), b"\0\1\xff"])


def properties(is_v5: bool, *choices: tuple[Property, object]) -> st.SearchStrategy[bytes]:
    pairs = [(Property.USER_PROPERTY, (name, "v")) for name in ("", "CC", RECIPIENT, "n" * 256)]
    items = st.lists(st.sampled_from([*choices, *pairs]), max_size=3, unique_by=lambda item: item[0])
    return items.map(packets.encode_properties).map(with_length) if is_v5 else st.just(b"")


def packet(first_byte: int, *parts: bytes | st.SearchStrategy[bytes]) -> st.SearchStrategy[bytes]:
    return join(*parts).map(lambda content: encode_packet(first_byte, content))


def conversations(is_v5: bool) -> st.SearchStrategy[list[bytes]]:
    """Return CONNECT, followed by mostly valid packets in any order."""
    message = [
        (Property.PAYLOAD_FORMAT, 1),
        *((Property.MESSAGE_EXPIRY, value) for value in (0, 2**32 - 1)),
        *((Property.CONTENT_TYPE, value) for value in ("", "é" * 128)),
        *((Property.RESPONSE_TOPIC, value) for value in ("r/1", "#")),
        *((Property.CORRELATION_DATA, value) for value in (b"", b"\xff")),
    ]
    expiries = [(Property.SESSION_EXPIRY, value) for value in (0, 5, 2**32 - 1)]
    limits = (
        (Property.RECEIVE_MAXIMUM, 1),
        (Property.MAXIMUM_PACKET_SIZE, 30),
        (Property.TOPIC_ALIAS_MAXIMUM, 1),
    )
    topic = texts("a", "a/b")
    topic_filter = texts("a", "#", "+/b", "$share/g/a")
    number = st.sampled_from([b"\0\1", b"\0\2", b"\x80\1"])
    reason = st.sampled_from([b"", b"\0", b"\4", b"\x80\0"] if is_v5 else [b""])
    options = st.sampled_from([b"\0", b"\1", b"\2", *([b"\x1e", b"\x2d"] if is_v5 else [])])
    will = join(properties(is_v5, *message, (Property.WILL_DELAY, 3)), topic, b"\0\1\xff")
    head = b"\0\4MQTT" + bytes([5 if is_v5 else 4])
    client = join(properties(is_v5, *expiries, *limits), texts("c"))
    connect = st.one_of(
        packet(0x10, head, st.sampled_from([b"\0", b"\2"]), b"\0\0", client),
        packet(0x10, head, st.sampled_from([b"\4", b"\x36"]), b"\0\0", client, will),
        packet(0x10, head, b"\xc0\0\5", client, texts("guest", "/:guest"), texts("guest")),
    )
    content = join(properties(is_v5, *message, *((Property.TOPIC_ALIAS, alias) for alias in (1, 3))), b"x")
    others = st.one_of(
        *(packet(0x30 | flags, topic, number if flags & 6 else b"", content) for flags in (0, 1, 3, 4, 13)),
        *(packet(first_byte, number, reason) for first_byte in (0x40, 0x50, 0x62, 0x70)),
        *[packet(0x82, number, properties(is_v5, (Property.SUBSCRIPTION_ID, 200)), topic_filter, options)]
        * 2,
        packet(0xA2, number, properties(is_v5), topic_filter),
        packet(0xC0),
        packet(0xE0, b"\4" if is_v5 else b"", properties(is_v5, *expiries)),
    )
    subscribe = packet(0x82, b"\0\1", b"\0" if is_v5 else b"", b"\0\1#", options)
    return st.builds(lambda *head: [*head[:2], *head[2]], connect, subscribe, st.lists(others, max_size=10))


CONVERSATIONS = {is_v5: conversations(is_v5) for is_v5 in (False, True)}
HEADER = messages.to_header(2, {}, {messages.DELIVERY_HEADER: [2]}, 1, 0)
_MQTT_HEADERS = "publish-qos retained-at expires-at delivery payload-format user-properties recipient"
_odd_values = st.sampled_from(
    [0, 2, 3, -1, 2**63 - 1, True, 1.5, "", "a", "\udcff", "\0", "x" * 65_536, b"\xff"]
)
_mqtt_tables = st.dictionaries(
    st.sampled_from(
        [*(f"x-mqtt-{name}" for name in _MQTT_HEADERS.split()), "x-reply-to-topic", "x-correlation-id"]
    ),
    _odd_values | st.lists(_odd_values, max_size=4),
    max_size=5,
)
headers = value_strategies.content_headers | st.builds(
    lambda table, other, expiration: encode_header(
        BasicProperties(headers=other | table, expiration=expiration), 1
    ),
    _mqtt_tables,
    amqp.tables,
    st.sampled_from([None, "0", "5000"]),
)


@settings(max_examples=scale_examples(80))
@given(st.booleans(), st.booleans(), st.data())
def test_valid_packets_in_any_order(is_v5: bool, is_acked: bool, data: st.DataObject) -> None:
    node = FakeSessionService()
    for stream in data.draw(st.lists(CONVERSATIONS[is_v5], min_size=1, max_size=2)):
        output = node.serve(stream, HEADER, is_acked)
        assert Codec(is_v5).split(output)[1] == b""
        node.check_snapshot()


@settings(max_examples=scale_examples(80))
@given(
    st.one_of(*CONVERSATIONS.values(), st.lists(st.binary(max_size=20))),
    st.lists(st.tuples(st.integers(0, 200), st.binary(max_size=2)), max_size=2),
    st.lists(st.integers(0, 200), max_size=8),
)
@example([b"\x10\xff\xff\xff\x7f", bytes(100_000)], [], [5])
@example([b"\x30\xff\xff\x7f", bytes(100_000)], [], [4])
def test_mutated_and_split_input(
    stream: list[bytes], edits: list[tuple[int, bytes]], cuts: list[int]
) -> None:
    data = bytearray(b"".join(stream))
    for offset, replacement in edits:
        offset %= len(data) + 1
        data[offset : offset + 1] = replacement
    bounds = sorted({0, len(data), *(offset % (len(data) + 1) for offset in cuts)})
    whole = FakeSessionService()
    split = FakeSessionService()
    whole.serve([bytes(data)], HEADER, True)
    split.serve([bytes(data[start:end]) for start, end in pairwise(bounds)], HEADER, True)
    assert (
        whole.metadata.state.vhosts["/"].mqtt.subscriptions
        == split.metadata.state.vhosts["/"].mqtt.subscriptions
    )


@settings(max_examples=scale_examples(80))
@given(headers)
def test_any_amqp_header_is_copied_and_delivered(header: bytes) -> None:
    if protocol_error(check_header, header):
        return
    original = decode_properties(header)
    if original.expiration is not None and protocol_error(parse_expiration, original.expiration):
        return
    read_recipient(header)
    copy = HeaderTemplate(header).fill(
        header, build_recipient([Subscription("c#12345678", "#", 2, 7, "x", QUEUE)])
    )
    check_header(copy)
    assert read_recipient(copy) == b"c#12345678"
    expected = {**(original.headers or {}), RECIPIENT: "c#12345678", messages.DELIVERY_HEADER: [2, 7]}
    assert (decode_properties(copy).headers or {}).keys() == expected.keys()
    codec = Codec(is_v5=True)
    stream = [codec.connect("c", True, 0, 10, None), codec.subscribe(1, ["#"], 2)]
    for stored in (copy, header):  # A restore or a definitions file can put any message into a session queue.
        received, rest = codec.split(FakeSessionService().serve(stream, stored, True))
        assert not rest
        assert all(item.qos < 3 and item.payload in (b"", b"x") for item in received)


_bindings = st.fixed_dictionaries(
    {
        "x-mqtt-session": st.sampled_from(["c#12345678", "c#87654321", "c~12345678", "", "short"])
        | _odd_values,
        "x-mqtt-filter": st.sampled_from(["a", "a", "a", "$share/g/a", "$share/", "#"]) | _odd_values,
        "x-mqtt-options": st.integers(0, 3) | _odd_values,
    },
    optional={"x-mqtt-id": _odd_values},
)


@settings(max_examples=scale_examples(60))
@given(st.lists(_bindings, min_size=1, max_size=3), st.booleans())
def test_any_binding_arguments(bindings: list[dict[str, object]], is_clean: bool) -> None:
    node = FakeSessionService()
    codec = Codec(is_v5=True)
    client = node.cluster.client()
    client.ok(m.QueueDeclare(QUEUE, durable=True))
    for arguments in bindings:
        client.call(m.QueueBind(QUEUE, "amq.topic", "a", arguments=arguments))
    node.check_snapshot()
    mqtt = node.metadata.state.vhosts["/"].mqtt
    for subscriptions in mqtt.subscriptions.values():
        copy = HeaderTemplate(HEADER).fill(HEADER, build_recipient([*subscriptions]))
        assert messages.from_header(copy, 0).qos < 3
    node.serve([codec.connect("c", is_clean, 5, 10, None), codec.unsubscribe(1, "a")], HEADER, True)
    node.check_snapshot()
    client.call(m.QueueDelete(QUEUE))
    node.cluster.commit(commands.ChangeMqttSessions([], 0))
    for arguments in bindings:
        client.call(m.QueueUnbind(QUEUE, "amq.topic", "a", arguments=arguments))
    assert mqtt.subscriptions == {}
    assert mqtt.recipients == {}


_LEVELS = ["a", "b", "", "*", ".", "a.b", "$s"]


@given(
    st.lists(
        st.tuples(st.sampled_from(_LEVELS), st.sampled_from(["same", "same", "+", "#", "b"])),
        min_size=1,
        max_size=4,
    ),
    st.booleans(),
)
def test_a_binding_key_matches_all_topics_of_its_filter(
    levels: list[tuple[str, str]], has_tail: bool
) -> None:
    topic = "/".join(level for level, _ in levels)
    topic_filter = "/".join(
        [
            *(level if pattern == "same" else pattern for level, pattern in levels),
            *(["#"] if has_tail else []),
        ]
    )
    if topic and topics.is_valid_filter(topic_filter) and topics.matches(topic_filter, topic):
        trie: TopicTrie[str] = TopicTrie()
        trie.add(topics.to_binding_key(topic_filter), topic_filter)
        assert [*trie.match((topics.swap_separators(topic.encode()).decode(),), WorkBudget())] == [
            topic_filter
        ]
