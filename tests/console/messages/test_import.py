"""Importing exported messages: validation, fidelity, resumption, limits and permissions."""

from __future__ import annotations

import gzip
import json
import struct
import time
from collections.abc import Callable
from datetime import timedelta
from decimal import Decimal
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest
from django.core.files.uploadedfile import SimpleUploadedFile
from django.core.management import CommandError, call_command
from django.test import Client
from django.utils import timezone

from brokers.adapters.exported_messages import encode_exported
from brokers.backup_storage.errors import BackupError
from brokers.domain.content import BatchPosition, SourceKey
from brokers.domain.entries import BlockReader
from brokers.embedded.engine.control.message_codec import message_to_json, wire_headers_of
from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from brokers.embedded.engine.core.amqp.routes import join_route
from brokers.embedded.engine.core.amqp.table import Timestamp
from brokers.embedded.engine.core.queue.entries import split_messages
from brokers.features.messages import uploads
from brokers.features.messages.operations.import_messages import ImportMessages
from brokers.framework.operations import runner, worker
from brokers.framework.permissions.authorization import OPERATE
from brokers.models import Cluster, Operation
from mqconsole.accounts.models import ApiToken, User
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.fakes.content import FakeContent
from tests.plans import refusal_of

KEY = ("/", "hello")
FILE = b"".join(b'{"payload": "%d"}\n' % number for number in range(5))
BODIES = [b"0", b"1", b"2", b"3", b"4"]


@pytest.fixture
def written(fake: FakeCluster, settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Return the bodies that the cluster receives."""
    bodies: list[bytes] = []

    class Content(FakeContent):
        max_concurrent_batches = 1
        max_batch_messages = 2

        def write(
            self, queue: SourceKey, data: bytes, place: BatchPosition, mark: str | None
        ) -> tuple[int, int]:
            batch = [
                m[2] for block in BlockReader().feed(data) for m in split_messages(block.ends, block.data)
            ]
            bodies.extend(batch)
            return len(batch), 0

    settings.MQ_BACKUPS = str(tmp_path / "backups")
    monkeypatch.setattr(FakeCluster, "content", lambda self: Content())
    return bodies


def test_export_and_import_preserve_every_byte() -> None:
    headers = {
        "long": 1 << 40,
        "raw": b"\xff",
        "price": Decimal("1.50"),
        "at": Timestamp(5),
        "in": [{"$a": None}],
    }
    properties = BasicProperties(headers=headers, priority=3, timestamp=Timestamp(7), content_type="a/b")
    # A small number in a 64-bit field, as Java clients send it. JSON alone would make it a 32-bit one.
    header = encode_header(properties, 2).replace(struct.pack(">q", 1 << 40), struct.pack(">q", 1))
    message = (join_route("shop", "order.new"), header, b"\xff\0")
    row = json.loads(json.dumps({**message_to_json(*message, 100), **wire_headers_of(header)}))
    data = encode_exported(row)
    assert split_messages([len(data)], data) == [message]
    row["headers"]["long"] = 2
    assert b"longl" + struct.pack(">q", 2) in encode_exported(row)


@pytest.mark.parametrize(
    "line",
    [
        b"{",
        b"[]",
        b"{}",
        b"\xff",
        b'{"payload": "x", "truncated": true}',
        b'{"payload": "?", "payload_encoding": "base64"}',
        b'{"payload": "", "properties": {"priority": 256}}',
        b'{"payload": "", "properties": {"expiration": "soon"}}',
        b'{"payload": "", "headers": {"a": {"$decimal": "x"}}}',
        b'{"payload": "", "headers": {"a": 1}, "wire_headers": "AAAA/w=="}',
        b'{"payload": "", "routing_key": "%s"}' % (b"x" * 256),
    ],
)
def test_an_invalid_line_rejects_the_whole_file(
    row: Cluster, written: list[bytes], tmp_path: Path, line: bytes
) -> None:
    (tmp_path / "in.jsonl").write_bytes(FILE + line)
    with pytest.raises(CommandError, match="Line 6 is not an exported message"):
        call_command("import", "hello", tmp_path / "in.jsonl")
    assert written == []
    assert list(tmp_path.glob("backups/uploads/*")) == []


def test_command_imports_a_compressed_file(row: Cluster, written: list[bytes], tmp_path: Path) -> None:
    (tmp_path / "in.gz").write_bytes(gzip.compress(FILE))
    call_command("import", "hello", tmp_path / "in.gz", "--dry-run")
    assert written == []
    call_command("import", "hello", tmp_path / "in.gz")
    assert written == BODIES
    assert list(tmp_path.glob("backups/uploads/*")) == []


def test_the_decompressed_size_is_limited(row: Cluster, written: list[bytes]) -> None:
    with pytest.raises(uploads.InvalidExport, match="contains more than"):
        uploads.store_upload(row, KEY, BytesIO(gzip.compress(FILE * 100)), max_bytes=1000)


def test_only_the_payload_of_a_line_may_be_large(row: Cluster, written: list[bytes]) -> None:
    text = "[]," * (uploads.MAX_METADATA_BYTES // 3) + '"'
    line = json.dumps({"headers": {"payload": "x"}, "payload": text})
    assert uploads.store_upload(row, KEY, BytesIO(line.encode())).bytes == len(text)
    with pytest.raises(uploads.InvalidExport, match="other than the payload"):
        uploads.store_upload(row, KEY, BytesIO(f'{{"payload": "", "x": [{text}"]}}'.encode()))


def test_the_cpu_time_of_a_request_is_limited(
    row: Cluster, written: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(uploads, "MAX_UPLOAD_CPU_S", -1.0)
    with pytest.raises(uploads.InvalidExport, match="takes too long"):
        uploads.store_upload(row, KEY, BytesIO(b"\n" * 100), max_bytes=1000)
    assert uploads.store_upload(row, KEY, BytesIO(FILE)).messages == len(BODIES)


def test_import_resumes_after_every_step(row: Cluster, written: list[bytes]) -> None:
    params = {"vhost": "/", "name": "hello", "upload": uploads.store_upload(row, KEY, BytesIO(FILE)).name}
    operation = runner.plan_and_confirm(ImportMessages(), row, ImportMessages().load(params))
    while worker.run_slice(operation.pk, seconds=0):
        assert uploads.delete_expired() == 0
    operation.refresh_from_db()
    assert operation.state == Operation.State.DONE
    assert written == BODIES
    assert uploads.delete_expired() == 1


@pytest.mark.parametrize(("counted", "state"), [(2, "done"), (0, "partial")], ids=["counted", "from-1.0.0"])
def test_duplicates_are_stated_once(row: Cluster, written: list[bytes], counted: int, state: str) -> None:
    params = {"vhost": "/", "name": "hello", "upload": uploads.store_upload(row, KEY, BytesIO(FILE)).name}
    operation = runner.plan_and_confirm(ImportMessages(), row, ImportMessages().load(params))
    Operation.objects.update(possible_duplicates=counted, cursor={"may_have_duplicates": not counted})
    worker.run_slice(operation.pk)
    operation.refresh_from_db()
    assert operation.state == state
    assert operation.step.count("interrupt") == 1
    assert operation.result["may_have_duplicates"]


def test_an_upload_belongs_to_one_queue_and_expires(
    row: Cluster, fake: FakeCluster, written: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    fake.put(queue("other"))
    params = {"vhost": "/", "name": "other", "upload": uploads.store_upload(row, KEY, BytesIO(FILE)).name}
    assert "another queue" in refusal_of(ImportMessages().plan(row, fake, ImportMessages().load(params)))
    tomorrow = time.time() + uploads.RETENTION_S + 1
    monkeypatch.setattr(time, "time", lambda: tomorrow)
    assert uploads.delete_expired() == 1


def test_one_user_cannot_use_up_the_uploads(
    row: Cluster, written: list[bytes], create_user: Callable[[str], User], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(uploads, "MAX_STORED_UPLOADS", 4)
    for role, share in (("operator", 2), ("admin", 1)):
        [cluster] = Cluster.objects.accessible_to(create_user(role), OPERATE, row.slug)
        for _ in range(share):
            assert uploads.NAME_PATTERN.fullmatch(uploads.store_upload(cluster, KEY, BytesIO(FILE)).name)
        with pytest.raises(BackupError, match=f"{share} of your uploads"):
            uploads.store_upload(cluster, KEY, BytesIO(FILE))
    uploads.store_upload(row, KEY, BytesIO(FILE))
    with pytest.raises(BackupError, match="4 uploads"):
        uploads.store_upload(row, KEY, BytesIO(FILE))


def test_dialog_shows_the_plan_after_the_upload(row: Cluster, written: list[bytes], operator: Client) -> None:
    url = "/clusters/local/queues/~2F/hello/upload/"
    assert operator.post(url, {"file": SimpleUploadedFile("a.jsonl", b"\n")}).status_code == 409
    page = operator.post(url, {"file": SimpleUploadedFile("a.jsonl", FILE)}, follow=True).content.decode()
    assert "5 messages (5 B) will be appended to hello" in page
    assert written == []


def test_api_uploads_and_imports(
    row: Cluster, written: list[bytes], create_user: Callable[[str], User]
) -> None:
    _token, key = ApiToken.issue(
        create_user("operator"), "test", "operate", timezone.now() + timedelta(days=1)
    )
    client = Client(headers={"Authorization": f"Bearer {key}"})
    url = "/api/v1/clusters/local"
    assert (
        client.post(f"{url}/queues/~2F/hello/uploads", b"[]", "application/octet-stream").status_code == 422
    )
    upload = client.post(f"{url}/queues/~2F/hello/uploads", FILE, "application/octet-stream").json()
    request = {
        "type": "import-messages",
        "params": {"vhost": "/", "name": "hello", "upload": upload["upload"]},
    }
    worker.run_slice(client.post(f"{url}/operations", request, "application/json").json()["id"])
    assert written == BODIES
