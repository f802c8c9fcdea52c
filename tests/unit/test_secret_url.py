"""No way of printing or serializing a URL reveals its secret."""

from __future__ import annotations

import json
import pickle
from typing import Any, Final

import msgspec
import pytest

from brokers.adapters.rabbitmq.endpoints import parse_management_url, parse_urls
from brokers.adapters.rabbitmq.redaction import redact_error
from brokers.backup_storage.errors import BackupError
from brokers.backup_storage.store import Store
from brokers.embedded.engine.core.links.uri import AmqpUri, redact_uris
from brokers.embedded.supervisor.redaction import redact
from brokers.system.environment import VARIABLES, env
from brokers.system.secret_url import SecretUrl

SEPARATORS: Final = (*" /?#@:,'\"%[&\\", "://", "?a=", "@ ", "/ ", " canary password")
URLS: Final = (
    *(f"amqp://app:canary{separator}canary@mq/shop" for separator in SEPARATORS),
    "amqp://canary@mq",
    "amqp://app:canary",
    "amqp://mq/shop?canary",
    "amqp://mq/shop?key=canary canary@canary",
    "amqp://mq/shop#canary",
)


@pytest.mark.parametrize("text", [*URLS, "canary@mq", "app:canary@mq"])
def test_a_url_is_displayed_without_its_secret(text: str) -> None:
    url = SecretUrl(text, "path")
    assert url.reveal() == text
    assert "canary" not in f"{url} {[url]} {url.redact(text)} {redact_uris(text)}"
    assert "canary" not in VARIABLES["MQ_BACKUP_S3_ENDPOINT"].display(text)
    with pytest.raises(ValueError, match="URL") as caught:
        parse_urls(text, parse_management_url)
    assert "canary" not in str(caught.value)


@pytest.mark.parametrize("url", URLS)
def test_an_error_is_displayed_without_the_secret(url: str) -> None:
    for line in (f"cannot reach {url} again", f"{{bad_uri,{json.dumps(url)}}}", f"{url} password 'a@canary'"):
        assert "canary" not in redact_error(line) + redact(line, ())
    with pytest.raises(BackupError) as caught:
        Store(url)
    assert "canary" not in str(caught.value)


@pytest.mark.parametrize("text", ["https://hook/canary", "https://hook/canary@canary/canary", "canary"])
def test_the_path_is_secret_by_default(text: str) -> None:
    assert "canary" not in str(SecretUrl(text))


@pytest.mark.parametrize("serialize", [json.dumps, pickle.dumps, msgspec.json.encode, vars])
def test_a_url_cannot_be_serialized(serialize: Any) -> None:
    for url in (SecretUrl("redis://:canary@redis"), AmqpUri.parse("amqp://app:canary@mq")):
        with pytest.raises(TypeError):
            serialize(url)


def test_secret_url_variables_have_the_type() -> None:
    for name, variable in VARIABLES.items():
        if variable.is_secret and name.endswith(("_URL", "_PATH", "_BROKER")):
            assert isinstance(getattr(env, name), SecretUrl), name


@pytest.mark.parametrize("rest", ["", "/v", "mq:1/a#b", "mq/v?", "[::1]/%2F"])
def test_the_uri_in_a_checkpoint_is_that_of_earlier_releases(rest: str) -> None:
    assert AmqpUri.parse(f"amqp://app:a#b@{rest}").redacted == f"amqp://{rest}"
