"""OAuth 2 logins with forged, malformed and expiring tokens, against a provider that the test controls."""

from __future__ import annotations

import asyncio
import hmac
import json
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from jwt.algorithms import RSAAlgorithm
from jwt.utils import base64url_encode

from brokers.embedded.engine.config import ConfigError
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.frames import method_frame
from brokers.embedded.engine.core.amqp.properties import BasicProperties
from brokers.embedded.engine.node.listeners import signing_keys, token_logins
from brokers.embedded.engine.node.listeners.oauth_settings import (
    MAX_TOKEN_BYTES,
    OAuthSettings,
    from_environment,
)
from tests.cluster.test_tls import Authority
from tests.unit.engine.amqp.recording import CLIENT_PROPERTIES, handshake, publish
from tests.unit.engine.node.harness import AmqpClient, Broker, Run
from tests.unit.virtual_time import until

KEYS = {name: rsa.generate_private_key(65537, 2048) for name in ("old", "new")}
ALL_SCOPES = "mq.configure:*/* mq.read:*/* mq.write:*/*"
DISCOVERY = "/.well-known/openid-configuration"


class Issuer(HTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.documents: dict[str, Any] = {DISCOVERY: {"issuer": self.url, "jwks_uri": f"{self.url}/keys"}}
        self.requests: list[str] = []
        self.publish("old")

    def publish(self, name: str) -> None:
        key = RSAAlgorithm.to_jwk(KEYS[name].public_key(), as_dict=True)
        self.documents["/keys"] = {
            "keys": [{**key, "kid": name}, {"kty": "oct", "k": "c2VjcmV0", "kid": "hs"}]
        }

    def claims(self, **changes: object) -> dict[str, object]:
        claims = {"iss": self.url, "aud": "mq", "sub": "app", "exp": time.time() + 600, "scope": ALL_SCOPES}
        return {name: value for name, value in {**claims, **changes}.items() if value is not None}

    def token(self, key: str = "old", kid: str = "", **changes: object) -> str:
        return jwt.encode(
            self.claims(**changes), jwt.Key.load(KEYS[key], "RS256"), headers={"kid": kid or key}
        )


class Handler(BaseHTTPRequestHandler):
    server: Issuer

    def do_GET(self) -> None:
        self.server.requests.append(self.path)
        self.send_response(200 if self.path in self.server.documents else 404)
        self.end_headers()
        self.wfile.write(json.dumps(self.server.documents.get(self.path)).encode())

    def log_message(self, *args: Any) -> None: ...


@pytest.fixture
def issuer(monkeypatch: pytest.MonkeyPatch) -> Iterator[Issuer]:
    with Issuer() as server:
        monkeypatch.setenv("MQ_OAUTH_ISSUER", server.url)
        monkeypatch.setenv("MQ_OAUTH_RESOURCE_SERVER_ID", "mq")
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def start_login(broker: Broker, token: str, user: str = "") -> AmqpClient:
    client = AmqpClient(broker.node)
    start = m.ConnectionStartOk(CLIENT_PROPERTIES, "PLAIN", f"\0{user}\0{token}".encode(), "en_US")
    client.send(handshake(start), m.ChannelOpen())
    return client


async def log_in(broker: Broker, token: str, user: str = "") -> AmqpClient:
    client = start_login(broker, token, user)
    await client.expect(m.ChannelOpenOk)
    return client


async def close_code(client: AmqpClient) -> int:
    return int((await client.expect(m.ConnectionClose)).reply_code)


def update(client: AmqpClient, token: str) -> None:
    client.send(method_frame(0, m.ConnectionUpdateSecret(token.encode(), "refresh")))


def forged(header: object, claims: object, secret: bytes | None = None) -> str:
    body = b".".join(base64url_encode(json.dumps(part).encode()) for part in (header, claims))
    return (body + b"." + (base64url_encode(hmac.digest(secret, body, "sha256")) if secret else b"")).decode()


def test_invalid_tokens_are_refused_and_never_logged(
    run: Run, issuer: Issuer, caplog: pytest.LogCaptureFixture
) -> None:
    public_pem = KEYS["old"].public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    tokens = {
        "no signature": forged({"alg": "none", "kid": "old"}, issuer.claims()),
        "empty signature": forged({"alg": "RS256", "kid": "old"}, issuer.claims()),
        "public key as HMAC secret": forged({"alg": "HS256", "kid": "old"}, issuer.claims(), public_pem),
        "published HMAC key": forged({"alg": "HS256", "kid": "hs"}, issuer.claims(), b"secret"),
        "key ID is a list": forged({"alg": "RS256", "kid": []}, issuer.claims()),
        "algorithm is a list": forged({"alg": [], "kid": "old"}, issuer.claims()),
        "nested header": base64url_encode(b'{"a":' + b"[" * 5000).decode() + f".{'A' * 20}.AA",
        "key of another type": jwt.encode(
            issuer.claims(),
            jwt.Key.load(ec.generate_private_key(ec.SECP256R1()), "ES256"),
            headers={"kid": "old"},
        ),
        "wrong key": issuer.token("new", kid="old"),
        "unknown key": issuer.token("new"),
        "wrong audience": issuer.token(aud="mq2"),
        "no audience": issuer.token(aud=None),
        "wrong issuer": issuer.token(iss=issuer.url[:-1]),
        "expired": issuer.token(exp=time.time() - 1),
        "no expiry": issuer.token(exp=None),
        "infinite expiry": issuer.token(exp=float("inf")),
        "not yet valid": issuer.token(nbf=time.time() + 500),
        "no user": issuer.token(sub=None),
        "line break in the user": issuer.token(sub="a\nb"),
        "internal user": issuer.token(sub="guest"),
        "console": issuer.token(sub="amq.console"),
        "too long": issuer.token(padding="x" * (MAX_TOKEN_BYTES * 3 // 4)),
    }

    async def scenario(broker: Broker) -> None:
        for name, token in tokens.items():
            assert await close_code(start_login(broker, token)) == 403, name
            assert token not in caplog.text
        await log_in(broker, issuer.token(padding="x" * (MAX_TOKEN_BYTES // 2)))
        await broker.call("set_user", name="guest", password="eye.of.tiger")
        await log_in(broker, "eye.of.tiger", "guest")

    run(scenario)


def test_a_deeply_nested_algorithm_is_refused_before_it_is_formatted(issuer: Issuer) -> None:
    header = base64url_encode(b'{"alg":' + b"[" * 5000 + b"]" * 5000 + b"}").decode()
    with pytest.raises(token_logins.InvalidToken, match="nested more than"):
        token_logins.read_key_id(f"{header}.{'A' * 20}.AA", OAuthSettings(issuer.url, "mq", "mq."))


def test_user_name_and_permissions_come_only_from_the_token(run: Run, issuer: Issuer) -> None:
    async def scenario(broker: Broker) -> None:
        assert (
            await close_code(start_login(broker, issuer.token(scope="other.read:*/* read:*/*"), "guest"))
            == 530
        )
        client = await log_in(broker, issuer.token(scope="mq.read:*/*"), "guest")
        client.send(m.QueueDeclare("q"))
        assert "refused for user 'app'" in (await client.expect(m.ChannelClose)).reply_text
        await broker.call("set_user", name="app")
        assert await close_code(client) == 320

    run(scenario)


def test_a_narrower_token_revokes_cached_routes_and_tags(run: Run, issuer: Issuer) -> None:
    async def scenario(broker: Broker) -> None:
        message = publish(1, mandatory=True, properties=BasicProperties(user_id="other"))
        for narrower, code in ((ALL_SCOPES, 406), ("mq.read:*/* mq.tag:impersonator", 403)):
            client = await log_in(broker, issuer.token(scope=f"{ALL_SCOPES} mq.tag:impersonator"))
            client.send(message)
            await client.expect(m.BasicReturn)
            update(client, issuer.token(scope=narrower))
            client.send(message)
            assert (await client.expect(m.ChannelClose)).reply_code == code

    run(scenario)


def test_an_update_must_be_a_valid_token_of_the_same_user(
    run: Run, issuer: Issuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MQ_OAUTH_PREFERRED_USERNAME_CLAIMS", "name")

    async def scenario(broker: Broker) -> None:
        for secret, code in (
            ("guest", 530),
            (issuer.token(name="bob"), 530),
            (issuer.token(name="ann", sub="another"), 530),
            (issuer.token("new", name="ann"), 530),
            (issuer.token(name="ann", scope="mq.read:other/*"), 320),
        ):
            client = await log_in(broker, issuer.token(name="ann"))
            update(client, secret)
            assert await close_code(client) == code
        internal = await broker.connect()
        update(internal, issuer.token())
        await internal.expect(m.ConnectionUpdateSecretOk)
        assert internal.socket.connection.principal == "guest"

    run(scenario)


def test_connection_is_closed_when_its_latest_token_expires(
    run: Run, issuer: Issuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Clock:
        offset_s = 0.0

        def time(self) -> float:
            return time.time() + self.offset_s

    clock = Clock()
    monkeypatch.setattr(token_logins, "time", clock)

    async def scenario(broker: Broker) -> None:
        renewed = await log_in(broker, issuer.token())
        expiring = await log_in(broker, issuer.token())
        update(renewed, issuer.token(exp=time.time() + 2000))
        await renewed.expect(m.ConnectionUpdateSecretOk)
        clock.offset_s = 1000
        assert (
            await expiring.expect(m.ConnectionClose)
        ).reply_text == "CONNECTION_FORCED - credential expired"
        await renewed.call(m.QueueDeclare("q"))
        clock.offset_s = 3000
        assert await close_code(renewed) == 320

    run(scenario)


def test_keys_rotate_and_survive_an_outage(run: Run, issuer: Issuer) -> None:
    async def scenario(broker: Broker) -> None:
        await log_in(broker, issuer.token("old"))
        issuer.publish("new")
        await log_in(broker, issuer.token("new"))
        issuer.documents.clear()
        assert await close_code(start_login(broker, issuer.token("old"))) == 403
        await log_in(broker, issuer.token("new"))

    run(scenario)


def test_unknown_key_ids_cannot_flood_the_provider(run: Run, issuer: Issuer) -> None:
    async def scenario(broker: Broker) -> None:
        await log_in(broker, issuer.token())
        for number in range(20):
            start_login(broker, issuer.token(kid=f"key{number}"))
            await log_in(broker, issuer.token())
        assert issuer.requests == [DISCOVERY, "/keys"]

    run(scenario)


def test_a_withdrawn_key_is_dropped_without_a_login(
    run: Run, issuer: Issuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(signing_keys, "REFRESH_INTERVAL_S", 10)

    async def scenario(broker: Broker) -> None:
        await log_in(broker, issuer.token())
        issuer.publish("new")
        logins = broker.node.broker.token_logins
        await until(lambda: logins is not None and logins.keys.get("old") is None)

    run(scenario)


def test_refreshes_end_if_a_login_requests_one_while_the_node_stops(run: Run, issuer: Issuer) -> None:
    async def scenario(broker: Broker) -> None:
        await log_in(broker, issuer.token())
        logins = broker.node.broker.token_logins
        assert logins is not None
        logins.keys.refresh("login", lambda: None)
        await asyncio.sleep(0)
        logins.keys.close()
        await until(logins.keys._task.done)

    run(scenario)


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"issuer": "https://other.example"}, "MQ_OAUTH_ISSUER"),
        ({"jwks_uri": "http://keys.example/"}, "https URL"),
        ({"jwks_uri": "file:///etc/passwd"}, "https URL"),
        ({"padding": "x" * signing_keys.MAX_DOCUMENT_BYTES}, "more than"),
    ],
)
def test_an_unsafe_discovery_document_is_rejected(issuer: Issuer, change: dict[str, str], error: str) -> None:
    issuer.documents[DISCOVERY].update(change)
    with pytest.raises(ValueError, match=error):
        signing_keys.download_keys(OAuthSettings(issuer.url, "mq", "mq."))


def test_the_certificate_of_the_provider_is_verified(tmp_path: Path) -> None:
    authority = Authority(tmp_path / "ca")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.issue("/CN=127.0.0.1"))
    with Issuer() as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        url = server.url.replace("http", "https")
        settings = OAuthSettings(url, "mq", "mq.", f"{url}/keys")
        with pytest.raises(ssl.SSLCertVerificationError):
            signing_keys.download_keys(settings)
        assert list(signing_keys.download_keys(replace(settings, ca_file=str(authority.cert)))) == ["old"]
        server.shutdown()


def test_a_key_for_the_algorithm_none_does_not_hide_the_others(issuer: Issuer) -> None:
    keys = issuer.documents["/keys"]["keys"]
    keys.insert(0, {**keys[0], "kid": "unsigned", "alg": "none"})
    assert "old" in signing_keys.download_keys(OAuthSettings(issuer.url, "mq", "mq."))


def test_a_response_that_never_ends_is_interrupted(issuer: Issuer, monkeypatch: pytest.MonkeyPatch) -> None:
    def trickle(handler: Handler) -> None:
        with suppress(OSError):
            handler.send_response(200)
            handler.end_headers()
            while True:
                handler.wfile.write(b" ")
                time.sleep(0.01)

    monkeypatch.setattr(Handler, "do_GET", trickle)
    monkeypatch.setattr(signing_keys, "DOWNLOAD_TIMEOUT_S", 0.2)
    with pytest.raises((OSError, json.JSONDecodeError)):
        signing_keys.download_keys(OAuthSettings(issuer.url, "mq", "mq."))


def test_a_key_that_names_an_algorithm_verifies_no_other(issuer: Issuer) -> None:
    settings = OAuthSettings(issuer.url, "mq", "mq.")
    token = jwt.encode(issuer.claims(), jwt.Key.load(KEYS["old"], "PS256"))
    unrestricted_key = signing_keys.download_keys(settings)["old"]
    assert token_logins.verify(token, unrestricted_key, settings).user == "app"

    issuer.documents["/keys"]["keys"][0]["alg"] = "RS256"
    restricted_key = signing_keys.download_keys(settings)["old"]
    with pytest.raises(token_logins.InvalidToken, match="does not match the key's algorithm"):
        token_logins.verify(token, restricted_key, settings)


@pytest.mark.parametrize(
    ("claim", "value"),
    [
        ("extra", {"extra": "api://tag:a"}),
        ("extra", {"extra": ["api://tag:a", 1]}),
        ("extra", {"extra": {"mq": ["tag:a"], "other": ["tag:b"]}}),
        ("realm.roles", {"realm": [{"roles": ["api://tag:a"]}]}),
        ("https://example.org/roles", {"https://example.org/roles": ["api://tag:a"]}),
    ],
)
def test_additional_scopes(
    issuer: Issuer, monkeypatch: pytest.MonkeyPatch, claim: str, value: dict[str, Any]
) -> None:
    monkeypatch.setenv("MQ_OAUTH_ADDITIONAL_SCOPES_KEY", claim)
    monkeypatch.setenv("MQ_OAUTH_SCOPE_PREFIX", "api://")
    monkeypatch.setenv("MQ_OAUTH_JWKS_URL", f"{issuer.url}/keys")
    del issuer.documents[DISCOVERY]
    settings = from_environment()
    assert settings is not None
    key = signing_keys.download_keys(settings)["old"]
    assert token_logins.verify(issuer.token(**value), key, settings).tags == ("a",)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("MQ_OAUTH_ISSUER", "http://idp.example"),
        ("MQ_OAUTH_ISSUER", "http://127.0.0.1.example"),
        ("MQ_OAUTH_JWKS_URL", "http://10.0.0.1/keys"),
        ("MQ_OAUTH_RESOURCE_SERVER_ID", ""),
        ("MQ_OAUTH_ALGORITHMS", "RS256,HS256"),
        ("MQ_OAUTH_ALGORITHMS", "none"),
        ("MQ_OAUTH_CA", "/no/such/file"),
    ],
)
def test_unsafe_settings_are_rejected(name: str, value: str) -> None:
    with pytest.raises(ConfigError, match=name):
        from_environment(
            {"MQ_OAUTH_ISSUER": "https://idp.example", "MQ_OAUTH_RESOURCE_SERVER_ID": "mq", name: value}
        )
