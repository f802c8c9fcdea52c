"""A client of the Redis server cannot run code in the console, and a server without a password is reported."""

from __future__ import annotations

import os
import pickle
from base64 import b64encode
from pathlib import Path
from typing import Any

import pytest
from django.core import checks
from django.core.cache import cache
from kombu.exceptions import ContentDisallowed
from kombu.serialization import loads, prepare_accept_content

from mqconsole.accounts.models import CacheEntry
from mqconsole.celery import app


class Exploit:
    """Creates the directory ``path`` when it is unpickled."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> tuple[Any, ...]:
        return os.mkdir, (str(self.path),)


@pytest.mark.django_db
def test_a_forged_value_is_not_unpickled(tmp_path: Path) -> None:
    cache.set("other", [1.5])
    of_other_key = CacheEntry.objects.get().value
    cache.set("key", "value")
    for forged in (b64encode(pickle.dumps(Exploit(tmp_path / "executed"))).decode(), of_other_key, ""):
        CacheEntry.objects.update(value=forged)
        assert cache.get("key", "missing") == "missing"
        assert not cache.add("key", "value")
    assert not (tmp_path / "executed").exists()


def test_celery_rejects_pickles(tmp_path: Path) -> None:
    exploit = pickle.dumps(Exploit(tmp_path / "executed"))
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
    settings.REDIS_URL = SecretUrl(url)
    messages = checks.run_checks(tags=[checks.Tags.security], include_deployment_checks=True)
    assert ("mqconsole.W001" in {message.id for message in messages}) is is_reported
