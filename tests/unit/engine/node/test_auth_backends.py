"""Chained backends, against an HTTP service that the test controls."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.frames import method_frame
from brokers.embedded.engine.core.amqp.properties import BasicProperties
from brokers.embedded.engine.node.listeners import amqp, auth_chain, http_backend
from brokers.embedded.engine.node.listeners.http_backend import ExpiringCache, HttpBackend, Verdict
from brokers.embedded.engine.rabbitmq_conf.supported import RULES
from brokers.embedded.supervisor.child import WITHOUT_CONSOLE_SECRETS
from mqconsole.paths import SOURCE_ROOT
from tests.auth_service import PASSWORD, PATHS, AuthService, auth_service
from tests.cluster.test_tls import Authority
from tests.unit.engine.amqp.recording import publish
from tests.unit.engine.node.harness import AmqpClient, Broker, Run, Scenario
from tests.unit.engine.node.test_token_logins import Issuer, close_code, issuer, log_in, start_login
from tests.unit.engine.test_rabbitmq_conf import load, values
from tests.unit.virtual_time import get_loop, until

__all__ = ["issuer"]

OK = b"HTTP/1.1 200 OK\r\n"


@pytest.fixture
def service(monkeypatch: pytest.MonkeyPatch) -> Iterator[AuthService]:
    with auth_service() as server:
        monkeypatch.setenv("MQ_AUTH_BACKENDS", "internal,http")
        for path in PATHS:
            monkeypatch.setenv(f"MQ_AUTH_HTTP_{path.upper()}_PATH", f"{server.url}/{path}")
        yield server


@pytest.fixture
def run(run: Run) -> Run:
    """Run the scenario in real time, because the service answers from threads that the loop cannot see."""

    async def in_real_time(scenario: Scenario, broker: Broker) -> None:
        with get_loop().real_time():
            await scenario(broker)

    return lambda scenario: run(partial(in_real_time, scenario))


def ask(backend: HttpBackend, password: str = PASSWORD) -> Verdict | None:
    return asyncio.run(backend.ask("user", {"password": password}, "", uses_cache=True))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("auth_backends.10 = internal\nauth_backends.2 = rabbit_auth_backend_http", "http,internal"),
        ("auth_backends.1 = internal\nauth_backends.1.authz = http", "internal/http"),
        ("auth_backends.1 = cache\nauth_backends.2.authn = http", "internal,http"),
        (
            "[{rabbit, [{auth_backends, [{rabbit_auth_backend_http, rabbit_auth_backend_internal}]}]}].",
            "http/internal",
        ),
        (
            "[{rabbit, [{auth_backends, [rabbit_auth_backend_cache]}]}, {rabbitmq_auth_backend_cache, "
            "[{cached_backend, {rabbit_auth_backend_internal, rabbit_auth_backend_http}}]}].",
            "internal/cached_http",
        ),
    ],
)
def test_the_chain_is_read_from_both_formats(tmp_path: Path, text: str, expected: str) -> None:
    configuration = load(tmp_path, text, "advanced.config" if text.startswith("[") else "rabbitmq.conf")
    assert values(configuration) == {"AUTH_BACKENDS": expected}


def test_the_documented_configuration_is_valid_but_not_with_ldap(tmp_path: Path) -> None:
    text = (
        (SOURCE_ROOT / "docs/guides/http-authentication.md").read_text().split("```")[1].removeprefix("ini")
    )
    configuration = load(tmp_path, text)
    assert values(configuration)["AUTH_BACKENDS"] == "internal,cached_http"
    assert configuration.warnings == []
    assert len(load(tmp_path, f"{text}auth_cache.cached_backend = ldap").errors) == 1


def test_the_supervisor_passes_all_settings_of_rabbitmq_conf_to_nodes() -> None:
    assert {rule.variable for rule in RULES}.isdisjoint(WITHOUT_CONSOLE_SECRETS)


def test_invalid_responses_are_neither_accepted_nor_cached_nor_logged(
    service: AuthService, caplog: pytest.LogCaptureFixture
) -> None:
    backend = HttpBackend()
    for service.raw_response in (
        b"",
        f"{PASSWORD}\r\n\r\n".encode(),
        OK + f"\r\n{PASSWORD}".encode(),
        OK + b"\r\nallowed",
        OK + b"Content-Length: 9\r\n\r\nallow",
        OK + b"\r\nallow" + b" " * 2000,
        OK + b"A: b\r\n" * 9000 + b"\r\nallow",
        b"HTTP/1.1 302 Found\r\nLocation: /\r\n\r\nallow",
        b"HTTP/1.1 500 Error\r\n\r\nallow",
    ):
        assert ask(backend) is None
    assert "status 500" in caplog.text
    assert PASSWORD not in caplog.text
    service.raw_response = OK + b"Transfer-Encoding: chunked\r\n\r\n8\r\nAllow a\n\r\n0\r\n\r\n"
    assert ask(backend) == Verdict(True, "a")


@pytest.mark.parametrize(("caches_refusals", "request_count"), [("no", 3), ("yes", 2)])
def test_the_cache_distinguishes_passwords(
    service: AuthService, monkeypatch: pytest.MonkeyPatch, caches_refusals: str, request_count: int
) -> None:
    monkeypatch.setenv("MQ_AUTH_CACHE_REFUSALS", caches_refusals)
    backend = HttpBackend()
    for _ in range(2):
        assert ask(backend) == Verdict(True, "administrator")
        assert ask(backend, "wrong") == Verdict(False)
    assert len(service.requests) == request_count


def test_cache_entries_expire_and_are_bounded() -> None:
    now = 0
    cache: ExpiringCache[int] = ExpiringCache(5, lambda: now)
    for number in range(http_backend.MAX_CACHE_ENTRIES + 1):
        cache.store(number, number)
    assert cache.get(0) is None
    assert cache.get(1) == 1
    now = 5
    assert cache.get(1) is None


def test_a_silent_service_times_out(service: AuthService, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MQ_AUTH_HTTP_REQUEST_TIMEOUT", "20")
    service.responding.clear()
    assert ask(HttpBackend()) is None


def test_both_sides_verify_certificates(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    authority = Authority(tmp_path / "ca")
    certificate, key = authority.issue("/CN=auth")
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=authority.cert)
    tls.load_cert_chain(certificate, key)
    tls.verify_mode = ssl.CERT_REQUIRED
    with auth_service(tls) as service:
        monkeypatch.setenv("MQ_AUTH_HTTP_USER_PATH", service.url.replace("http", "https"))
        monkeypatch.setenv("MQ_AUTH_HTTP_TLS_KEY", str(key))
        for name, value, is_answered in (
            ("CERT", certificate, False),
            ("CA", authority.cert, True),
            ("SERVER_NAME", "other", False),
            ("VERIFY", "no", True),
            ("CERT", "", False),
        ):
            monkeypatch.setenv(f"MQ_AUTH_HTTP_TLS_{name}", str(value))
            assert (ask(HttpBackend()) is not None) == is_answered, name


def test_held_messages_stay_in_order_and_survive_a_close(run: Run, service: AuthService) -> None:
    async def scenario(broker: Broker) -> None:
        client = await log_in(broker, PASSWORD, "ada")
        await client.call(m.QueueDeclare(""), m.QueueDeclare("q"), m.QueueBind("q", "amq.topic", "#"))
        service.responding.clear()
        service.requests.clear()
        keys = list("abacabac")
        client.send(*(publish(1, exchange="amq.topic", routing_key=key) for key in keys))
        client.send(method_frame(2, m.ChannelOpen()), method_frame(0, m.ConnectionClose(200, "", 0, 0)))
        await client.expect(m.ChannelOpenOk)
        internal = await broker.connect()
        assert broker.messages("q") == 0
        service.responding.set()
        await client.expect(m.ConnectionCloseOk)
        await internal.call(m.BasicConsume("q"))
        assert [(await internal.expect(m.BasicDeliver)).routing_key for _ in keys] == keys
        assert [request.get("routing_key") for request in service.requests] == [None, "a", "b", "c"]

    run(scenario)


def test_a_held_message_survives_the_end_of_the_socket(run: Run, service: AuthService) -> None:
    async def scenario(broker: Broker) -> None:
        client = await log_in(broker, PASSWORD, "ada")
        await client.call(m.QueueDeclare("q"))
        client.send(publish(1))
        client.socket.connection_lost(None)
        await until(lambda: broker.messages("q") == 1 and client.socket.connection.is_closed)

    run(scenario)


def test_every_operation_is_checked(run: Run, service: AuthService) -> None:
    async def scenario(broker: Broker) -> None:
        copied = BasicProperties(headers={"CC": ["a", "forbidden"]})
        operations: list[m.Method | bytes] = [
            *(
                kind("forbidden")
                for kind in (m.QueueDeclare, m.QueueDelete, m.QueuePurge, m.BasicGet, m.BasicConsume)
            ),
            m.QueueDeclare("forbidden", passive=True),
            m.QueueDeclare("q", arguments={"x-dead-letter-exchange": "forbidden"}),
            m.ExchangeDelete("forbidden"),
            m.QueueBind("q", "amq.topic", "forbidden"),
            publish(1, exchange="forbidden"),
            publish(1, exchange="amq.topic", properties=copied),
        ]
        for operation in operations:
            client = await log_in(
                broker, PASSWORD, "guest"
            )  # The internal user of this name may do everything.
            client.send(operation)
            assert "refused for user 'guest'" in (await client.expect(m.ChannelClose)).reply_text
        with pytest.raises(ControlError):
            await broker.call("authenticate", user="amq.console", password=PASSWORD, host="::1", port=1)
        with pytest.raises(ControlError):
            await broker.call("authenticate", user="guest", password=PASSWORD, host="10.0.0.1", port=1)

    run(scenario)


def test_a_revocation_reaches_a_cached_route(
    run: Run, service: AuthService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auth_chain, "ROUTE_TTL_S", 0.01)

    async def scenario(broker: Broker) -> None:
        now = 0
        chain = broker.node.broker.logins.chain
        assert chain is not None
        chain.decisions = ExpiringCache(1, lambda: now)
        client = await log_in(broker, PASSWORD, "ada")
        client.send(m.TxSelect(), publish(1))
        await client.call(m.TxCommit())
        service.denied.add("write")
        now = 1
        await until(lambda: not client.socket.connection.routes)
        client.send(publish(1))
        assert (await client.expect(m.ChannelClose)).reply_code == 403
        service.denied.clear()
        client.send(m.ChannelCloseOk(), m.ChannelOpen(), m.ConfirmSelect(), publish(1))
        await client.expect(m.BasicAck)

    run(scenario)


def test_a_flood_is_bounded_and_only_wrong_passwords_are_throttled(
    run: Run, service: AuthService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_backend, "MAX_ACTIVE_PER_CLIENT", 2)
    monkeypatch.setattr(http_backend, "MAX_WAITING_PER_CLIENT", 8)

    async def scenario(broker: Broker) -> None:
        throttle = broker.node.broker.logins.throttle
        service.responding.clear()
        clients = [start_login(broker, PASSWORD, f"user{number}") for number in range(9)]
        assert await close_code(clients.pop()) == 403
        await broker.connect()
        await until(lambda: len(service.requests) == 2)
        service.raw_response = b""
        service.responding.set()
        assert {await close_code(client) for client in clients} == {403}
        assert throttle.delay("user0", "127.0.0.1", 0) == 0
        service.raw_response = None
        assert await close_code(start_login(broker, "wrong", "user0")) == 403
        assert throttle.delay("user0", "127.0.0.1", 0) != 0

    run(scenario)


def test_a_closed_connection_ends_its_waiting_login_but_not_the_request_at_the_backend(
    run: Run, service: AuthService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_backend, "MAX_ACTIVE_PER_CLIENT", 1)

    async def scenario(broker: Broker) -> None:
        logins = broker.node.broker.logins
        service.responding.clear()
        sent = start_login(broker, "wrong", "sent")
        await until(lambda: len(service.requests) == 1)
        waiting = start_login(broker, "wrong", "waiting")
        await until(lambda: len(logins.waiting) == 2)
        for client in (sent, waiting):
            client.socket.connection_lost(None)
        await until(lambda: logins.failed == 1)
        service.responding.set()
        await until(lambda: logins.failed == 2)
        assert [request["username"] for request in service.requests] == ["sent"]
        assert logins.throttle.delay("sent", "127.0.0.1", 0) != 0
        assert not logins.waiting

    run(scenario)


def test_a_wrong_password_counts_if_the_client_leaves_while_it_waits_for_the_next_backend(
    run: Run, service: AuthService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_backend, "MAX_ACTIVE_PER_CLIENT", 1)

    async def scenario(broker: Broker) -> None:
        logins = broker.node.broker.logins
        assert logins.chain is not None
        limiter = logins.chain.http._limiters[True]
        service.responding.clear()
        start_login(broker, PASSWORD, "ada")
        guesser = start_login(broker, "wrong", "guest")
        await until(lambda: limiter._total_waiting == 2)
        guesser.socket.connection_lost(None)
        await until(lambda: logins.failed == 1)
        assert logins.throttle.delay("guest", "127.0.0.1", 0) != 0
        service.responding.set()

    run(scenario)


def test_a_wrong_password_counts_if_the_client_leaves_while_its_hash_is_computed(
    run: Run, service: AuthService, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(broker: Broker) -> None:
        logins = broker.node.broker.logins
        checks: list[Callable[[], None]] = []
        verify = logins.verify
        monkeypatch.setattr(logins, "verify", lambda *arguments: checks.append(partial(verify, *arguments)))
        guesser = start_login(broker, "wrong", "guest")
        await until(lambda: len(checks) == 1)
        guesser.socket.connection_lost(None)
        checks.pop()()
        await until(lambda: logins.failed == 1)
        assert logins.throttle.delay("guest", "127.0.0.1", 0) != 0

    run(scenario)


@pytest.mark.parametrize("backend", ["http/internal", "oauth2/internal", "internal/http"])
def test_separate_backends_must_both_accept(
    run: Run, service: AuthService, issuer: Issuer, monkeypatch: pytest.MonkeyPatch, backend: str
) -> None:
    monkeypatch.setenv("MQ_AUTH_BACKENDS", backend)
    password = issuer.token() if "oauth2" in backend else PASSWORD

    async def scenario(broker: Broker) -> None:
        assert await close_code(start_login(broker, password, "app")) == 403
        assert await close_code(start_login(broker, "guest", "guest")) == 403
        await broker.call("set_user", name="app", password=PASSWORD)
        await broker.call("set_permissions", user="app", configure="^q$", write="", read="")
        client = await log_in(broker, password, "app")
        await client.call(m.QueueDeclare("q"))
        client.send(m.QueueDeclare("other"))
        await client.expect(m.QueueDeclareOk if backend == "internal/http" else m.ChannelClose)
        await broker.call("delete_user", name="app")
        assert await close_code(client) == 320

    run(scenario)


def test_tokens_and_management_requests_use_their_backend(
    run: Run, service: AuthService, issuer: Issuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MQ_AUTH_BACKENDS", "oauth2,http")

    async def scenario(broker: Broker) -> None:
        await (await log_in(broker, issuer.token())).call(m.QueueDeclare("forbidden"))
        await broker.call("set_vhost", name="forbidden")
        login = await broker.call(
            "authenticate", user="guest", password=PASSWORD, host="::1", port=1, vhosts=None
        )
        assert login["vhosts"] == ["/"]
        user = {"actor": {"user": "guest"}, "required_login": {**login, "user": "guest"}}
        await broker.call("declare_queue", name="q", **user)
        with pytest.raises(ControlError, match="refused for user"):
            await broker.call("declare_queue", name="forbidden", **user)

    run(scenario)


CLOSE = method_frame(0, m.ConnectionClose(200, "", 0, 0))


@pytest.mark.parametrize("is_consuming", [True, False])
@pytest.mark.parametrize("is_graceful", [True, False])
def test_a_client_that_has_left_gets_no_deliveries_while_its_input_is_held(
    run: Run, service: AuthService, is_consuming: bool, is_graceful: bool
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await log_in(broker, PASSWORD, "ada")
        await client.call(m.QueueDeclare("q"))
        client.send(m.BasicConsume("q", no_ack=True))
        if is_consuming:
            await client.expect(m.BasicConsumeOk)
        client.send(publish(1), *(publish(1, exchange="amq.topic", routing_key=str(n)) for n in range(20)))
        if is_graceful:
            client.send(CLOSE)
        else:
            client.socket.connection_lost(None)
        await until(lambda: client.socket.connection.is_closed)
        assert client.socket.connection.counts.publish == 21
        assert client.socket.is_congested  # Otherwise, the whole queue would be buffered for the consumer.
        other = await broker.connect()
        await other.call(m.BasicConsume("q"))
        await other.expect(m.BasicDeliver)

    run(scenario)


@pytest.mark.parametrize("refused", [m.QueueDeclare, m.BasicGet, m.BasicConsume])
def test_a_refusal_completes_a_postponed_close(
    run: Run, service: AuthService, refused: Callable[[str], m.Method]
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await log_in(broker, PASSWORD, "ada")
        client.send(refused("forbidden"), publish(1), CLOSE)
        await client.expect(m.ConnectionCloseOk)

    run(scenario)


def test_queued_logins_do_not_each_wait_for_a_silent_service(
    run: Run, service: AuthService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MQ_AUTH_BACKENDS", "http,internal")
    monkeypatch.setattr(http_backend, "MAX_ACTIVE_PER_CLIENT", 1)
    monkeypatch.setattr(auth_chain, "HTTP_LOGIN_TIMEOUT_S", 0.1)
    service.responding.clear()

    async def scenario(broker: Broker) -> None:
        clients = await asyncio.gather(*(broker.connect() for _ in range(10)))
        assert len(service.requests) < len(clients)

    run(scenario)


def test_output_drains_while_a_consumer_waits_for_its_permission(
    run: Run, service: AuthService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(amqp, "WRITE_HIGH_WATER_BYTES", 8)
    # The test client decodes only whole frames.
    monkeypatch.setattr(AmqpClient, "write", lambda self, data: None)

    async def scenario(broker: Broker) -> None:
        client = start_login(broker, PASSWORD, "ada")
        connection = client.socket.connection
        await until(lambda: connection.channels)
        service.responding.clear()
        client.send(m.BasicConsume("q"), method_frame(2, m.ChannelOpen()))
        await until(lambda: 2 in connection.channels and not (connection.out or client.socket.is_congested))
        assert connection.is_running

    run(scenario)
