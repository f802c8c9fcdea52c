"""A client of the Redis server cannot run code in the console, and a server without a password is reported."""

from __future__ import annotations

import os
import pickle
import runpy
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from channels_redis.pubsub import RedisPubSubChannelLayer
from django.core import checks
from django.core.cache.backends.redis import RedisCache, RedisCacheClient
from django.utils.module_loading import import_string
from kombu.exceptions import ContentDisallowed
from kombu.serialization import loads, prepare_accept_content

from mqconsole.audit.chain import Verification
from mqconsole.celery import app
from mqconsole.paths import SOURCE_ROOT
from mqconsole.redis_cache import SIGNATURE_BYTES

URL = "redis://127.0.0.1:1/0"


class FakeRedis:
    """The Redis commands that the cache uses, without expiry."""

    def __init__(self) -> None:
        self.values: dict[str, bytes] = {}

    def get(self, key: str) -> bytes | None:
        return self.values.get(key)

    def mget(self, keys: list[str]) -> list[bytes | None]:
        return [self.get(key) for key in keys]

    def set(self, key: str, value: bytes | int, ex: int | None = None, nx: bool = False) -> bool:
        if nx and key in self.values:
            return False
        self.values[key] = b"%d" % value if isinstance(value, int) else value
        return True

    def exists(self, key: str) -> bool:
        return key in self.values

    def incr(self, key: str, delta: int) -> int:
        self.set(key, int(self.values[key]) + delta)
        return int(self.values[key])


class Exploit:
    """Creates the directory ``path`` when it is unpickled."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> tuple[Any, ...]:
        return os.mkdir, (str(self.path),)


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> FakeRedis:
    server = FakeRedis()
    monkeypatch.setattr(RedisCacheClient, "get_client", lambda *args, **kwargs: server)
    return server


@pytest.fixture
def redis_settings(tmp_path: Path) -> dict[str, Any]:
    """Return the settings of a console that has ``REDIS_URL``."""
    with patch.dict(os.environ, REDIS_URL=URL, MQ_HOME=str(tmp_path / "home")):
        return runpy.run_path(str(SOURCE_ROOT / "mqconsole" / "settings.py"))


@pytest.fixture
def cache(redis_settings: dict[str, Any], server: FakeRedis) -> Any:
    config = redis_settings["CACHES"]["default"]
    return import_string(config["BACKEND"])(config["LOCATION"], config)


def test_a_forged_value_is_not_unpickled(cache: Any, server: FakeRedis, tmp_path: Path) -> None:
    exploit = pickle.dumps(Exploit(tmp_path / "executed"))
    cache.set("valid", [1.5])
    valid = server.values[":1:valid"]
    for forged in (exploit, exploit + valid[-SIGNATURE_BYTES:], exploit + valid, b""):
        server.values[":1:forged"] = forged
        assert cache.get("forged", "missing") == "missing"
        assert cache.get_or_set("forged", lambda: "computed") == "computed"
        assert cache.get_many(["forged", "valid"]) == {"valid": [1.5]}
    assert not (tmp_path / "executed").exists()


def test_a_value_of_another_secret_key_is_missing(cache: Any, settings: Any) -> None:
    cache.set("key", "value")
    settings.SECRET_KEY = "another key"
    assert cache.get("key") is None


def test_counters_locks_and_values_are_shared_with_release_0_9_0(cache: Any) -> None:
    previous = RedisCache(URL, {})
    assert cache.add("counter", 0)
    assert (previous.incr("counter"), cache.incr("counter"), cache.get("counter")) == (1, 2, 2)
    assert previous.add("lock", True)
    assert not cache.add("lock", True)
    for value in (False, "y", [1.5], Verification(problems=["x"])):
        cache.set("key", value)
        assert cache.get("key") == previous.get("key") == value


def test_the_channel_layer_and_celery_reject_pickles(redis_settings: dict[str, Any], tmp_path: Path) -> None:
    exploit = pickle.dumps(Exploit(tmp_path / "executed"))
    layer = RedisPubSubChannelLayer(**redis_settings["CHANNEL_LAYERS"]["default"]["CONFIG"])
    with pytest.raises(ValueError, match="extra data"):
        layer.deserialize(exploit)
    accepted = prepare_accept_content(app.conf.accept_content)
    with pytest.raises(ContentDisallowed):
        loads(exploit, "application/x-python-serialize", "binary", accept=accepted)
    assert not (tmp_path / "executed").exists()


@pytest.mark.parametrize(
    ("url", "is_reported"),
    [
        ("redis://127.0.0.1:6379/0", True),
        ("redis://default:@127.0.0.1:6379/0", True),
        ("rediss://redis.example/0?password=", True),
        ("", False),
        ("redis://default:secret@127.0.0.1:6379/0", False),
        ("redis://127.0.0.1/0?password=secret", False),
        ("rediss://redis.example/0?ssl_certfile=/etc/client.pem", False),
        ("unix:///run/redis/redis-server.sock", False),
    ],
)
def test_the_deployment_check_reports_a_missing_password(url: str, is_reported: bool, settings: Any) -> None:
    settings.REDIS_URL = url
    messages = checks.run_checks(tags=[checks.Tags.security], include_deployment_checks=True)
    assert ("mqconsole.W001" in {message.id for message in messages}) is is_reported
