from __future__ import annotations

import json
from collections.abc import Callable

import pytest

from brokers.embedded.engine.control import auth
from brokers.embedded.engine.control.auth import ClientHandshake, ServerHandshake
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.credentials import Keyring

SECRET = bytes(range(32))
WRONG_SECRET = bytes(32)


def run_handshake(server: ServerHandshake, client: ClientHandshake) -> None:
    client.finish(server.receive(client.answer(server.challenge())))


def test_handshake_authenticates_both_sides_and_exchanges_hellos() -> None:
    server = ServerHandshake(Keyring(SECRET), auth.PEER, auth.Challenge.create((auth.PEER,), {"node": 1}))
    client = ClientHandshake(SECRET, auth.PEER, {"node": 2, "boot": 77})
    run_handshake(server, client)
    assert server.client_hello == {"node": 2, "boot": 77}
    assert client.server_hello == {"node": 1}


def test_client_with_wrong_secret_is_rejected_and_its_hello_ignored() -> None:
    server = ServerHandshake(Keyring(SECRET), auth.CONTROL)
    with pytest.raises(ControlError, match="the client does not know this cluster's secret"):
        run_handshake(server, ClientHandshake(WRONG_SECRET, auth.CONTROL, {"node": "mallory"}))
    assert server.client_hello == {}


def test_server_with_wrong_secret_is_rejected() -> None:
    client = ClientHandshake(SECRET, auth.CONTROL)
    client.answer(ServerHandshake(Keyring(WRONG_SECRET), auth.CONTROL).challenge())
    forged = json.dumps({"v": 1, "proof": bytes(32).hex()}).encode()
    with pytest.raises(ControlError, match="the server does not know this cluster's secret"):
        client.finish(forged)


def test_proof_cannot_be_reflected_to_its_sender() -> None:
    client = ClientHandshake(SECRET, auth.CONTROL)
    answer = json.loads(client.answer(ServerHandshake(Keyring(WRONG_SECRET), auth.CONTROL).challenge()))
    with pytest.raises(ControlError, match="does not know"):
        client.finish(json.dumps({"v": 1, "proof": answer["proof"]}).encode())


def test_an_answer_cannot_be_replayed_to_another_challenge() -> None:
    first = ServerHandshake(Keyring(SECRET), auth.CONTROL)
    second = ServerHandshake(Keyring(SECRET), auth.CONTROL)
    answer = ClientHandshake(SECRET, auth.CONTROL).answer(first.challenge())
    first.receive(answer)
    with pytest.raises(ControlError, match="does not know"):
        second.receive(answer)


def test_a_control_credential_does_not_open_a_peer_connection() -> None:
    server = ServerHandshake(Keyring(SECRET), auth.PEER)
    challenge = json.loads(server.challenge()) | {"roles": [auth.CONTROL]}
    answer = json.loads(ClientHandshake(SECRET, auth.CONTROL).answer(json.dumps(challenge).encode()))
    with pytest.raises(ControlError, match="this is a peer connection, but the other side expects .*control"):
        server.receive(json.dumps(answer).encode())
    with pytest.raises(ControlError, match="does not know"):
        server.receive(json.dumps(answer | {"role": auth.PEER}).encode())


@pytest.mark.parametrize("key", ["hello", "nonce"])
def test_client_answer_cannot_be_altered_in_transit(key: str) -> None:
    server = ServerHandshake(Keyring(SECRET), auth.PEER)
    answer = json.loads(ClientHandshake(SECRET, auth.PEER, {"node": 2}).answer(server.challenge()))
    altered = {"hello": {"node": 3}, "nonce": bytes(32).hex()}[key]
    with pytest.raises(ControlError, match="does not know"):
        server.receive(json.dumps(answer | {key: altered}).encode())


def test_server_hello_cannot_be_altered_in_transit() -> None:
    server = ServerHandshake(Keyring(SECRET), auth.PEER, auth.Challenge.create((auth.PEER,), {"node": 1}))
    challenge = json.loads(server.challenge()) | {"hello": {"node": 3}}
    answer = ClientHandshake(SECRET, auth.PEER).answer(json.dumps(challenge).encode())
    with pytest.raises(ControlError, match="does not know"):
        server.receive(answer)


@pytest.mark.parametrize(
    ("corrupt", "expected_error"),
    [
        (lambda line: b"GET / HTTP/1.1", "not valid JSON"),
        (lambda line: b"[1]", "must be a JSON object"),
        (lambda line: b"[" * 4000, "not valid JSON"),
        (lambda line: line.replace(b'"v":1', b'"v":2'), "version 2"),
        (lambda line: line.replace(b'"nonce":"', b'"nonce":"zz'), r"malformed: .* at `\$.nonce`"),
        (lambda line: line.replace(b'"proof":"', b'"proof":"00'), r"malformed: .* at `\$.proof`"),
        (lambda line: line.replace(b'"hello":{}', b'"hello":3'), r"malformed: .* at `\$.hello`"),
        (lambda line: line.replace(b'"proof":"', b'"proof":12,"x":"'), r"malformed: .* at `\$.proof`"),
    ],
)
def test_malformed_answer_is_rejected_with_a_reason(
    corrupt: Callable[[bytes], bytes], expected_error: str
) -> None:
    server = ServerHandshake(Keyring(SECRET), auth.CONTROL)
    answer = ClientHandshake(SECRET, auth.CONTROL).answer(server.challenge())
    with pytest.raises(ControlError, match=expected_error):
        server.receive(corrupt(answer))
