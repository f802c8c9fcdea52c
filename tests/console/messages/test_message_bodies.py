"""Message display: bodies decoded with admin-defined schemas, and readable headers and timestamps."""

from __future__ import annotations

import gzip
from collections.abc import Callable
from html import unescape

import pytest
from django.core.files.uploadedfile import SimpleUploadedFile
from django.test import Client
from django.utils.html import strip_tags

from brokers.models import Cluster, MessageSchema
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.fakes.messages import message
from tests.unit.bodies.test_message_body import AVRO_SCHEMA, TEXT, as_protobuf, avro_record

pytestmark = pytest.mark.slow

ADD_SCHEMA_URL = "/admin/brokers/messageschema/add/"
MESSAGES_URL = "/clusters/local/queues/~2F/orders.eu/messages/"


def test_body_is_decoded_with_the_schema_of_its_queue(
    row: Cluster, fake: FakeCluster, login_as: Callable[[str], Client]
) -> None:
    fake.put(queue("orders.eu"), queue("else"))
    fake.messages().stored["/", "orders.eu"] = fake.messages().stored["/", "else"] = [
        message(0, avro_record())
    ]
    admin = login_as("admin")
    page = unescape(admin.get(f"{MESSAGES_URL}0/").content.decode())
    assert "its format is unknown" in page
    assert ADD_SCHEMA_URL in page
    schema = {"format": "avro", "queues": "orders.*", "text": AVRO_SCHEMA.definition.decode()}
    assert "Cannot decode the body" in unescape(
        admin.post(ADD_SCHEMA_URL, schema | {"text": "{}"}).content.decode()
    )
    assert admin.post(ADD_SCHEMA_URL, schema).status_code == 302
    assert '"who": "Zoë"' in unescape(strip_tags(admin.get(f"{MESSAGES_URL}0/").content.decode()))
    assert '"who": "Zoë"' in unescape(admin.get(MESSAGES_URL).content.decode())
    assert "Zoë" not in admin.get(MESSAGES_URL.replace("orders.eu", "else")).content.decode()


def test_uploaded_descriptor_set_survives_an_edit(row: Cluster, login_as: Callable[[str], Client]) -> None:
    admin = login_as("admin")
    schema = as_protobuf()
    form = {
        "format": "protobuf",
        "content_type": "application/x-protobuf",
        "message_type": schema.message_type,
    }
    assert "upload a schema file" in admin.post(ADD_SCHEMA_URL, form).content.decode()
    assert (
        admin.post(ADD_SCHEMA_URL, {**form, "file": SimpleUploadedFile("s", schema.definition)}).status_code
        == 302
    )
    stored = MessageSchema.objects.get()
    changed = admin.post(f"/admin/brokers/messageschema/{stored.pk}/change/", {**form, "queues": "orders"})
    assert changed.status_code == 302
    stored.refresh_from_db()
    assert stored.queues == "orders"
    assert stored.decoder_schema == schema


def test_typed_headers_and_timestamps_are_formatted(viewer: Client, fake: FakeCluster) -> None:
    fake.put(queue("orders.eu"))
    headers = {
        "when": {"$time": 1_700_000_000},
        "price": {"$decimal": "1.50"},
        "odd": {"$table": {"$time": "soon"}},
        "far": {"$time": 1_700_000_000_000},
        "x-death": [{"reason": "rejected", "time": {"$time": 1_700_000_000}}],
    }
    stored_message = message(
        0,
        gzip.compress(TEXT, mtime=0),  # The hex view shows the time, and one of its bytes could be a "$".
        headers=headers,
        properties={"timestamp": 1_700_000_000, "content_encoding": "gzip"},
    )
    fake.messages().stored["/", "orders.eu"] = [stored_message]
    html = unescape(viewer.get(f"{MESSAGES_URL}0/").content.decode())
    assert html.count("2023-11-14 22:13:20 UTC") == 3
    assert "<dd>1.50</dd>" in html
    assert "<dd>1700000000000</dd>" in html
    assert '"who": "Zoë"' in html
    assert html.count("$") == 1
