"""Uploaded message exports that wait to be imported.

An upload is validated line by line and stored as a backup of one queue, in a folder of the backup store. Every
worker can therefore read it, and it is signed and encrypted like a backup.
"""

from __future__ import annotations

import gzip
import hashlib
import json
import re
import secrets
import time
import zlib
from collections.abc import Iterator
from itertools import accumulate, count
from typing import IO, Any, Final

from django.conf import settings

from brokers.adapters.exported_messages import MAX_MESSAGE_BYTES, encode_exported
from brokers.backup_storage.errors import BackupError
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.manifest import DEFINITIONS_FILE, Manifest, SavedQueue
from brokers.backup_storage.parts import part_path, put_blocks, put_file, split_into_parts
from brokers.backup_storage.reader import BackupReader
from brokers.backup_storage.store import Store
from brokers.domain.entries import MessageBlock
from brokers.domain.types import QueueKey
from brokers.framework.operations.base import WRITES_CLUSTER
from brokers.framework.operations.routing_access import block_has_routing_headers
from brokers.framework.permissions.authorization import Access, Resource
from brokers.models import Cluster, Operation
from brokers.text.formatting import size
from brokers.text.json_input import load_json
from brokers.text.translatable import gettext as _

MAX_UPLOAD_BYTES: Final = 15 << 20
"""The max size of a file that is sent over HTTP. With its form, it fits in the request body of any user."""
MAX_UNPACKED_UPLOAD_BYTES: Final = 128 << 20
"""The max size of a file that is sent over HTTP, after decompression."""
MAX_UPLOAD_LINE_BYTES: Final = 24 << 20
"""The max line length of a file that is sent over HTTP. Enough for a 16 MiB body (RabbitMQ's limit) in base64."""
MAX_UPLOAD_CPU_S: Final = 20.0
"""The max CPU time to validate a file that is sent over HTTP. Many short lines are slow even in a small file."""
MAX_LINE_BYTES: Final = MAX_MESSAGE_BYTES * 3 // 2
"""The max length of a line in an upload. It fits the largest body in base64, with its properties."""
MAX_METADATA_BYTES: Final = 2 << 20
"""The max size of a line without its payload. Parsed JSON can take 30 times as much memory as its text."""
BLOCK_BYTES: Final = 256 << 10
MAX_STORED_UPLOADS: Final = 100
RETENTION_S: Final = 24 * 3600
NAME_PATTERN: Final = re.compile(r"([0-9]{10})-[0-9a-f]{16}")
"""The name of an upload starts with its Unix time, so that even an incomplete one expires.

The first six hexadecimal digits identify the user. Release 0.9.0 expires only the names that match this pattern.
"""
GZIP_MAGIC: Final = b"\x1f\x8b"
_PAYLOAD: Final = re.compile(rb'"payload"\s*+:\s*+"(?:[^"\\]++|\\.)*+"')


class InvalidExport(ValueError):
    """The file is not a valid message export, or is too large."""


def store_upload(
    cluster: Cluster, queue: QueueKey, file: IO[bytes], max_bytes: int | None = None
) -> Manifest:
    """Validate and store the export ``file`` for an import into ``queue``. Memory use does not grow with its size.

    ``max_bytes`` limits the decompressed size, and turns on the other limits for HTTP requests. Raises
    ``InvalidExport``, ``AccessDenied`` and ``ClusterError``, and then leaves nothing in the store.
    """
    cluster.authorize(Access(writes=(Resource(queue),)))
    cluster.adapter().queue(*queue)
    store = _store()
    keys = Keys.load()
    now = time.time()
    delete_expired()
    names = store.folders()
    owner = _owner_tag(cluster)
    own_count = sum(f"-{owner}" in name for name in names)
    # A user gets at most half of what the others leave, and so cannot block their imports.
    if cluster.principal is not None and own_count and own_count >= MAX_STORED_UPLOADS - len(names):
        raise BackupError(
            _("%d of your uploads are waiting to be imported. Import them, or wait a day until they expire.")
            % own_count
        )
    if len(names) >= MAX_STORED_UPLOADS:
        raise BackupError(
            _("%d uploads are waiting to be imported. Import them, or wait a day until they expire.")
            % MAX_STORED_UPLOADS
        )
    name = f"{int(now)}-{owner}{secrets.token_hex(5)}"
    try:
        parts = []
        body_bytes = 0
        for number, blocks in enumerate(split_into_parts(_blocks(_messages(file, max_bytes))), 1):
            if not cluster.allows(WRITES_CLUSTER) and any(map(block_has_routing_headers, blocks)):
                cluster.authorize(WRITES_CLUSTER)  # The import would stop at this message.
            parts.append(put_blocks(store, keys, name, part_path(1, number), blocks))
            body_bytes += sum(block.body_bytes for block in blocks)
        if not parts:
            raise InvalidExport(_("The file contains no messages."))
        messages = sum(part.messages for part in parts)
        manifest = Manifest(
            name=name,
            cluster_id="",
            cluster_name=cluster.slug,
            began=now,
            cut=now,
            ended=time.time(),
            encrypted=keys.encrypting is not None,
            definitions=put_file(store, keys, name, DEFINITIONS_FILE, b"{}"),
            queues=(SavedQueue(*queue, {}, messages, body_bytes, gone=0, node="", parts=tuple(parts)),),
        )
        manifest.write(store, keys)
    except BaseException:
        store.delete(name)
        raise
    return manifest


def has_upload(name: str) -> bool:
    return name in _store().folders()


def open_upload(name: str) -> BackupReader:
    """Return a reader for the upload ``name``. Raises BackupError."""
    return BackupReader(_store(), name, Keys.load())


def delete_upload(name: str) -> None:
    _store().delete(name)


def delete_expired() -> int:
    """Delete the uploads that were imported or have expired, unless they are in use. Return their number."""
    store = _store()
    deleted = 0
    for name in store.folders():
        if (match := NAME_PATTERN.fullmatch(name)) is None:
            continue
        imports = Operation.objects.filter(kind="import-messages", params__upload=name)
        states = set(imports.values_list("state", flat=True))
        is_obsolete = Operation.State.DONE in states or int(match[1]) < time.time() - RETENTION_S
        if is_obsolete and states.isdisjoint(Operation.OPEN_STATES):
            store.delete(name)
            deleted += 1
    return deleted


def _owner_tag(cluster: Cluster) -> str:
    """Return six hexadecimal digits for the user that loaded ``cluster``, or for the command line."""
    user_id = "" if cluster.principal is None else str(cluster.principal.user.pk)
    return hashlib.sha256(user_id.encode()).hexdigest()[:6]


def _store() -> Store:
    return Store(f"{settings.MQ_BACKUPS.rstrip('/')}/uploads")


def _lines(file: IO[bytes], max_bytes: int | None) -> Iterator[tuple[int, bytes]]:
    """Yield the number and the content of each line of the seekable ``file``, which may be compressed."""
    is_compressed = file.read(len(GZIP_MAGIC)) == GZIP_MAGIC
    file.seek(0)
    stream = gzip.GzipFile(fileobj=file, mode="rb") if is_compressed else file
    max_line_bytes = MAX_LINE_BYTES if max_bytes is None else MAX_UPLOAD_LINE_BYTES
    total = 0
    deadline = time.thread_time() + MAX_UPLOAD_CPU_S
    for number in count(1):
        try:
            line = stream.readline(max_line_bytes + 1)
        except (gzip.BadGzipFile, EOFError, zlib.error) as error:
            raise InvalidExport(_("The file cannot be decompressed: %s.") % error) from error
        if not line:
            return
        total += len(line)
        if max_bytes is not None and total > max_bytes:
            raise InvalidExport(_("The file contains more than %s. Use mqconsole import.") % size(max_bytes))
        if max_bytes is not None and time.thread_time() > deadline:
            raise InvalidExport(_("Checking the file takes too long. Split it, or use mqconsole import."))
        if len(line) > max_line_bytes:
            raise _invalid_line(number, f"the line is longer than {max_line_bytes:,} bytes")
        yield number, line


def _messages(file: IO[bytes], max_bytes: int | None) -> Iterator[bytes]:
    for number, line in _lines(file, max_bytes):
        if line.isspace():
            continue
        try:
            message = encode_exported(_parse_line(line))
        except json.JSONDecodeError as error:
            raise _invalid_line(number, f"invalid JSON at column {error.colno}") from error
        except (ValueError, RecursionError) as error:
            raise _invalid_line(number, f"{error!s:.200}") from error
        yield message


def _parse_line(line: bytes) -> dict[str, Any]:
    if len(line) > MAX_METADATA_BYTES:
        payload_bytes = max((match.end() - match.start() for match in _PAYLOAD.finditer(line)), default=0)
        if len(line) - payload_bytes > MAX_METADATA_BYTES:
            raise ValueError(f"the fields other than the payload exceed {MAX_METADATA_BYTES:,} bytes")
    # ``json.loads`` would also accept UTF-16, in which the pattern above can match outside a string.
    row = load_json(line.decode("utf-8-sig"))
    if not isinstance(row, dict):
        raise ValueError("expected a JSON object")
    return row


def _invalid_line(number: int, reason: str) -> InvalidExport:
    text = _("Line %(number)s is not an exported message: %(error)s. Nothing was imported.")
    return InvalidExport(text % {"number": f"{number:,}", "error": reason})


def _blocks(messages: Iterator[bytes]) -> Iterator[MessageBlock]:
    first = 0
    while True:
        batch = []
        length = 0
        while length < BLOCK_BYTES and (message := next(messages, None)) is not None:
            batch.append(message)
            length += len(message)
        if not batch:
            return
        yield MessageBlock(first, 0, list(accumulate(map(len, batch))), b"".join(batch))
        first += len(batch)
