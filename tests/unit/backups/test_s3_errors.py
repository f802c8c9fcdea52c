"""An outage of an S3 store can be retried, and never looks like an empty store or a damaged file."""

from __future__ import annotations

import time
from typing import Final
from unittest.mock import AsyncMock, Mock

import pytest
from botocore import exceptions
from s3fs.errors import translate_boto_error

from brokers.backup_storage.errors import StoreFailed, StoreUnavailable
from brokers.backup_storage.remote import RemoteFileSystem
from brokers.backup_storage.store import Store
from brokers.system.watchdog import Deadline, find_expired

pytestmark = pytest.mark.slow  # The fast tier runs without the s3 extra.

ENDPOINT: Final = "http://127.0.0.1:9"


def response_error(status: int, code: str) -> Exception:
    response = {"Error": {"Code": code}, "ResponseMetadata": {"HTTPStatusCode": status}}
    error: Exception = translate_boto_error(exceptions.ClientError(response, "GetObject"))
    return error


@pytest.mark.parametrize("url", ["s3://bucket/folder", "s3://bucket"])
@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (exceptions.EndpointConnectionError(endpoint_url=ENDPOINT), StoreUnavailable),
        (exceptions.ConnectTimeoutError(endpoint_url=ENDPOINT), StoreUnavailable),
        (exceptions.ReadTimeoutError(endpoint_url=ENDPOINT), StoreUnavailable),
        (exceptions.ConnectionClosedError(endpoint_url=ENDPOINT), StoreUnavailable),
        (response_error(503, "SlowDown"), StoreUnavailable),
        (response_error(502, "502"), StoreUnavailable),
        (response_error(403, "AccessDenied"), StoreFailed),
        (exceptions.NoCredentialsError(), StoreFailed),
        (exceptions.SSLError(endpoint_url=ENDPOINT, error="unknown authority"), StoreFailed),
    ],
)
def test_only_outages_are_retried(
    monkeypatch: pytest.MonkeyPatch, url: str, error: Exception, expected: type[StoreFailed]
) -> None:
    monkeypatch.setattr("s3fs.S3FileSystem.set_session", AsyncMock(side_effect=error))
    store = Store(url)
    with pytest.raises(StoreFailed) as writing:
        store.write("backup", "manifest.json", b"{}")
    with pytest.raises(StoreFailed) as listing:
        store.names()
    assert writing.type == expected
    assert listing.type == expected


def test_waiting_for_a_hung_store_does_not_restart_the_services() -> None:
    def has_expired_after_an_hour() -> bool:
        return find_expired(time.monotonic() + 3600) is deadline

    files = RemoteFileSystem(Mock(ls=has_expired_after_an_hour))
    with Deadline("the task", 300) as deadline:
        assert not files.ls()
