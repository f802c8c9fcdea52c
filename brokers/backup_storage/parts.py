"""Read and write backup files: compression, optional encryption, and checksums."""

from __future__ import annotations

import hashlib
import secrets
from array import array
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Final

import zstandard

from brokers.backup_storage.errors import BackupError
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.manifest import MAX_UNCOMPRESSED_BYTES, File
from brokers.backup_storage.store import Store
from brokers.domain.entries import BlockReader, MessageBlock
from brokers.text.translatable import gettext as _

TARGET_PART_BYTES: Final = 32 << 20
"""Target size of one message file (part). A single message may be larger."""
COMPRESSION_LEVEL: Final = 3


class MessageDigest:
    """A SHA-256 over messages (routes, properties, bodies) and their lengths, in order.

    It does not depend on how the messages are divided into blocks.
    """

    def __init__(self, message_blocks: Iterable[MessageBlock]) -> None:
        self.messages = 0
        self._content = hashlib.sha256()
        self._lengths = hashlib.sha256()
        for block in message_blocks:
            lengths = array("I", (end - start for start, end in pairwise((0, *block.ends))))
            self._content.update(block.data)
            self._lengths.update(lengths.tobytes())
            self.messages += len(block.ends)

    def hexdigest(self) -> str:
        return hashlib.sha256(self._content.digest() + self._lengths.digest()).hexdigest()

    def for_manifest(self, keys: Keys) -> str:
        """Return the digest to store, which is keyed and salted if the backup is encrypted.

        Manifests are not encrypted. A plain digest would confirm guesses of the messages, and an unsalted one would
        match that of a queue into which an attacker has published a guess.
        """
        return (
            self.hexdigest() if keys.encrypting is None else self._keyed_digest(keys, secrets.token_hex(16))
        )

    def matches(self, file: File, keys: Keys) -> bool:
        """Return whether these are the messages that the manifest lists for ``file``."""
        salt, is_keyed, _signature = file.digest.partition(":")
        expected = self._keyed_digest(keys, salt) if is_keyed else self.hexdigest()
        return (self.messages, expected) == (file.messages, file.digest)

    def _keyed_digest(self, keys: Keys, salt: str) -> str:
        signature = keys.sign(f"messages {salt} {self.hexdigest()}".encode())
        return f"{salt}:{signature}"


def part_path(queue: int, part: int) -> str:
    """Return the path of one of a queue's message files within a backup."""
    return f"queues/{queue:06}/{part:06}.mqb.zst"


def put_file(
    store: Store, keys: Keys, backup: str, path: str, raw: bytes, digest: MessageDigest | None = None
) -> File:
    """Compress, encrypt and store a file, and verify it by reading it back. Return its entry."""
    packed = keys.encrypt(zstandard.ZstdCompressor(level=COMPRESSION_LEVEL).compress(raw), f"{backup}/{path}")
    store.write(backup, path, packed)
    file = File(
        path=path,
        size=len(packed),
        raw=len(raw),
        sha256=hashlib.sha256(packed).hexdigest(),
        messages=digest.messages if digest else 0,
        digest=digest.for_manifest(keys) if digest else "",
    )
    fetch_verified(store, backup, file)
    return file


def put_blocks(
    store: Store, keys: Keys, backup: str, path: str, message_blocks: Sequence[MessageBlock]
) -> File:
    """Store message blocks as one file and return its manifest entry."""
    return put_file(
        store,
        keys,
        backup,
        path,
        b"".join(piece for block in message_blocks for piece in (*block.encode_header(), block.data)),
        MessageDigest(message_blocks),
    )


def split_into_parts(message_blocks: Iterable[MessageBlock]) -> Iterator[list[MessageBlock]]:
    """Group consecutive message blocks into files of about ``TARGET_PART_BYTES``."""
    part: list[MessageBlock] = []
    size = 0
    for block in message_blocks:
        part.append(block)
        size += len(block.data)
        if size >= TARGET_PART_BYTES:
            yield part
            part = []
            size = 0
    if part:
        yield part


def fetch_verified(store: Store, backup: str, file: File) -> bytes:
    """Return a file as stored. Raises BackupError if its size or SHA-256 does not match."""
    packed = store.read(backup, file.path, file.size)
    if len(packed) != file.size:
        raise BackupError(
            _("%(file)s of backup %(name)s is truncated: it has %(bytes)s bytes instead of %(size)s")
            % {"file": file.path, "name": backup, "bytes": len(packed), "size": file.size}
        )
    if hashlib.sha256(packed).hexdigest() != file.sha256:
        raise BackupError(
            _("%(file)s of backup %(name)s is corrupt or was modified: SHA-256 mismatch")
            % {"file": file.path, "name": backup}
        )
    return packed


def get_file(store: Store, keys: Keys, backup: str, file: File, *, encrypted: bool) -> bytes:
    """Return a file's verified, decrypted and decompressed content. Raises BackupError."""
    packed = fetch_verified(store, backup, file)
    if encrypted:
        packed = keys.decrypt(packed, f"{backup}/{file.path}")
    return decompress(
        packed, _("%(file)s of backup %(name)s") % {"file": file.path, "name": backup}, file.raw
    )


def decompress(packed: bytes, description: str, size: int | None = None) -> bytes:
    """Decompress zstd data. Raises BackupError unless it has ``size`` bytes and is within limits."""
    try:
        declared_size = zstandard.frame_content_size(packed)
        if not 0 <= declared_size <= MAX_UNCOMPRESSED_BYTES or size not in (None, declared_size):
            raise BackupError(_("%(subject)s has an unexpected decompressed size") % {"subject": description})
        return zstandard.ZstdDecompressor().decompress(packed, max_output_size=declared_size)
    except zstandard.ZstdError as error:
        raise BackupError(
            _("cannot decompress %(subject)s: %(error)s") % {"subject": description, "error": error}
        ) from error


def decode_blocks(raw: bytes, file: File, keys: Keys) -> list[MessageBlock]:
    """Decode the messages of one file. Raises BackupError if they do not match the manifest."""
    reader = BlockReader()
    try:
        message_blocks = reader.feed(raw)
        reader.finish()
    except ValueError as error:
        raise BackupError(
            _("%(file)s contains malformed messages: %(error)s") % {"file": file.path, "error": error}
        ) from error
    if not MessageDigest(message_blocks).matches(file, keys):
        raise BackupError(_("the messages in %(file)s do not match the manifest") % {"file": file.path})
    return message_blocks


def clip_blocks(message_blocks: Iterable[MessageBlock], first: int, end: int) -> Iterator[MessageBlock]:
    """Yield the message blocks, trimmed to the messages at queue positions [first, end)."""
    for block in message_blocks:
        if block.first < first < block.first + len(block.ends):
            _, block = split_block(block, first - block.first)
        if block.first < end < block.first + len(block.ends):
            block, _ = split_block(block, end - block.first)
        if first <= block.first < end:
            yield block


def batch_message_blocks(
    message_blocks: Iterable[MessageBlock], max_bytes: int, max_messages: int
) -> Iterator[list[MessageBlock]]:
    """Group consecutive message blocks into batches within both limits. Only ``max_messages`` splits a block."""
    group: list[MessageBlock] = []
    size = count = 0
    for block in message_blocks:
        for piece in _split_by_count(block, max_messages):
            if group and (size + len(piece.data) > max_bytes or count + len(piece.ends) > max_messages):
                yield group
                group = []
                size = 0
                count = 0
            group.append(piece)
            size += len(piece.data)
            count += len(piece.ends)
    if group:
        yield group


def _split_by_count(block: MessageBlock, max_messages: int) -> Iterator[MessageBlock]:
    while len(block.ends) > max_messages:
        first, block = split_block(block, max_messages)
        yield first
    yield block


def split_block(block: MessageBlock, count: int) -> tuple[MessageBlock, MessageBlock]:
    """Split a message block after its first ``count`` messages."""
    offset = block.ends[count - 1]
    ends = [end - offset for end in block.ends[count:]]
    return (
        MessageBlock(block.first, block.stamp, block.ends[:count], block.data[:offset]),
        MessageBlock(block.first + count, block.stamp, ends, block.data[offset:]),
    )
