"""The backup archive format and its validation."""

from __future__ import annotations

import hashlib
import json
import struct
from collections.abc import Callable
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import pytest
import zstandard

from brokers.backup_storage import parts
from brokers.backup_storage.archive.manifest import ArchivedLogStart, Round
from brokers.backup_storage.errors import BackupError
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.manifest import (
    DEFINITIONS_FILE,
    FORMAT_VERSION,
    MANIFEST_FILE,
    Manifest,
    SavedQueue,
)
from brokers.backup_storage.parts import MessageDigest
from brokers.backup_storage.reader import BackupReader, regroup_blocks
from brokers.backup_storage.store import Store
from brokers.domain.entries import BlockReader, MessageBlock

NAME = "local-20260101-000000-abcd"


def message(body: bytes) -> bytes:
    route = b"\0\x01q"
    header = b"\0\x3c" + bytes(12)
    return struct.pack(">HI", len(route), len(header)) + route + header + body


def block(first: int, *bodies: bytes) -> MessageBlock:
    messages = [message(body) for body in bodies]
    ends = []
    size = 0
    for item in messages:
        size += len(item)
        ends.append(size)
    return MessageBlock(first, 1_700_000_000_000, tuple(ends), b"".join(messages))


BLOCKS = [block(7, b"one", b"", b"x" * 5000), block(11, b"two")]


def test_block_reports_total_body_size() -> None:
    assert [item.body_bytes for item in BLOCKS] == [5003, 3]


@pytest.fixture
def keys(monkeypatch: pytest.MonkeyPatch) -> Keys:
    monkeypatch.setenv("MQ_BACKUP_KEY", "a key for tests alone")
    return Keys.load()


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return Store(str(tmp_path / "backups"))


@pytest.fixture
def manifest(store: Store, keys: Keys) -> Manifest:
    definitions = parts.put_file(store, keys, NAME, DEFINITIONS_FILE, json.dumps({"queues": []}).encode())
    raw = b"".join(item.encode() for item in BLOCKS)
    part = parts.put_file(store, keys, NAME, parts.part_path(1, 1), raw, MessageDigest(BLOCKS))
    queue = SavedQueue("/", "q", {}, 4, 5006, 0, "node1", (part,))
    written = Manifest(NAME, "cafe", "local", 1.0, 2.0, 3.0, True, definitions, (queue,))
    written.write(store, keys)
    return written


def part_file(tmp_path: Path) -> Path:
    return tmp_path / "backups" / NAME / "queues" / "000001" / "000001.mqb.zst"


def test_archive_round_trip(store: Store, keys: Keys, manifest: Manifest) -> None:
    archive = BackupReader(store, NAME, keys)
    assert archive.manifest == manifest
    assert archive.definitions() == {"queues": []}
    blocks = archive.read_part(manifest.queues[0].parts[0])
    assert [(b.first, tuple(b.ends), b.data) for b in blocks] == [(b.first, b.ends, b.data) for b in BLOCKS]
    assert store.names() == [NAME]


def test_message_bodies_are_not_stored_in_plaintext(
    store: Store, keys: Keys, manifest: Manifest, tmp_path: Path
) -> None:
    assert b"xxxx" not in part_file(tmp_path).read_bytes()


def test_encrypted_backup_manifest_does_not_expose_plaintext_digest(
    store: Store, keys: Keys, manifest: Manifest
) -> None:
    digest = MessageDigest(BLOCKS)
    (part,) = manifest.queues[0].parts
    assert digest.hexdigest().encode() not in store.read(NAME, "manifest.json", 1 << 20)
    assert digest.for_manifest(keys) != part.digest
    assert digest.matches(part, keys)
    assert digest.matches(replace(part, digest=digest.hexdigest()), keys)  # as written before format 5
    assert not MessageDigest(BLOCKS[::-1]).matches(part, keys)


@pytest.mark.parametrize("at", [0, 20, -1])
def test_flipped_bit_is_detected(
    store: Store, keys: Keys, manifest: Manifest, tmp_path: Path, at: int
) -> None:
    data = bytearray(part_file(tmp_path).read_bytes())
    data[at] ^= 1
    part_file(tmp_path).write_bytes(data)
    with pytest.raises(BackupError, match="is corrupt"):
        BackupReader(store, NAME, keys).verify_file(manifest.queues[0].parts[0])


def test_truncated_or_missing_file_is_detected(
    store: Store, keys: Keys, manifest: Manifest, tmp_path: Path
) -> None:
    part = manifest.queues[0].parts[0]
    part_file(tmp_path).write_bytes(part_file(tmp_path).read_bytes()[:-5])
    with pytest.raises(BackupError, match="is truncated"):
        BackupReader(store, NAME, keys).verify_file(part)
    part_file(tmp_path).unlink()
    with pytest.raises(BackupError, match="missing"):
        BackupReader(store, NAME, keys).verify_file(part)


def rewrite_manifest(
    store: Store, change: Callable[[dict[str, Any]], None], keys: Keys | None = None
) -> None:
    outer = json.loads(store.read(NAME, MANIFEST_FILE, 1 << 20))
    change(outer["manifest"])
    if keys is not None:
        content = json.dumps(outer["manifest"], sort_keys=True, separators=(",", ":")).encode()
        outer["signature"] = keys.sign(content)
    store.write(NAME, MANIFEST_FILE, json.dumps(outer).encode())


def test_tampered_manifest_is_rejected(store: Store, keys: Keys, manifest: Manifest) -> None:
    rewrite_manifest(store, lambda content: content["queues"][0].update(name="other"))
    with pytest.raises(BackupError, match="modified after it was signed"):
        BackupReader(store, NAME, keys)


def test_newer_format_is_rejected(store: Store, keys: Keys, manifest: Manifest) -> None:
    rewrite_manifest(store, lambda content: content.update(format=FORMAT_VERSION + 1, news=[]), keys)
    with pytest.raises(BackupError, match="newer release"):
        BackupReader(store, NAME, keys)


def test_older_format_is_readable(store: Store, keys: Keys, manifest: Manifest) -> None:
    def downgrade_to_format_1(content: dict[str, Any]) -> None:
        del content["left_out"]
        for queue in content["queues"]:
            del queue["delayed"]
        content["format"] = 1

    rewrite_manifest(store, downgrade_to_format_1, keys)
    assert BackupReader(store, NAME, keys).manifest.queues == manifest.queues


def test_wrong_key_is_rejected(store: Store, manifest: Manifest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MQ_BACKUP_KEY", "another key for tests")
    with pytest.raises(BackupError, match="another key"):
        BackupReader(store, NAME, Keys.load())


@pytest.mark.parametrize("path", ["../../etc/passwd", "/etc/passwd", "queues/000001/../x", MANIFEST_FILE, ""])
def test_path_traversal_in_manifest_is_rejected(
    store: Store, keys: Keys, manifest: Manifest, path: str
) -> None:
    rewrite_manifest(store, lambda content: content["queues"][0]["parts"][0].update(path=path), keys)
    with pytest.raises(BackupError, match="not a valid backup file name"):
        BackupReader(store, NAME, keys)


@pytest.mark.parametrize("name", ["..", "../x", "a/b", "", ".hidden", "A"])
def test_invalid_backup_name_is_rejected(store: Store, name: str) -> None:
    with pytest.raises(BackupError, match="not a valid backup name"):
        store.read(name, MANIFEST_FILE, 10)


def test_decompression_bomb_is_rejected(store: Store, keys: Keys, manifest: Manifest) -> None:
    bomb = keys.encrypt(
        zstandard.ZstdCompressor().compress(bytes(64 << 20)), f"{NAME}/{parts.part_path(1, 1)}"
    )
    store.write(NAME, parts.part_path(1, 1), bomb)
    original = manifest.queues[0].parts[0]
    forged = replace(original, size=len(bomb), sha256=hashlib.sha256(bomb).hexdigest())
    rewrite_manifest(store, lambda content: content["queues"][0].update(parts=[asdict(forged)]), keys)
    archive = BackupReader(store, NAME, keys)
    with pytest.raises(BackupError, match="unexpected decompressed size"):
        archive.read_part(archive.manifest.queues[0].parts[0])
    rewrite_manifest(store, lambda content: content["queues"][0]["parts"][0].update(raw=1 << 40), keys)
    with pytest.raises(BackupError, match="exceeds the size limit"):
        BackupReader(store, NAME, keys)


def test_swapped_file_fails_decryption(store: Store, keys: Keys, manifest: Manifest) -> None:
    part = manifest.queues[0].parts[0]
    moved = replace(part, path=parts.part_path(1, 2))
    store.write(NAME, moved.path, store.read(NAME, part.path, part.size))
    with pytest.raises(BackupError, match="cannot decrypt"):
        parts.get_file(store, keys, NAME, moved, encrypted=True)


def test_block_reader_accepts_any_chunk_size() -> None:
    raw = b"".join(item.encode() for item in BLOCKS)
    for size in (1, 7, 4096, len(raw)):
        reader = BlockReader()
        blocks = [b for at in range(0, len(raw), size) for b in reader.feed(raw[at : at + size])]
        reader.finish()
        assert [b.data for b in blocks] == [b.data for b in BLOCKS]
    reader = BlockReader()
    reader.feed(raw[:-1])
    with pytest.raises(ValueError, match="incomplete"):
        reader.finish()


@pytest.mark.parametrize("ends", [(9, 30), (0,), (31,)])
def test_block_with_invalid_lengths_is_rejected(ends: tuple[int, ...]) -> None:
    with pytest.raises(ValueError, match="block starting at queue position|does not fit"):
        BlockReader().feed(MessageBlock(0, 0, ends, message(b"x" * 7)[:30].ljust(30, b"\xff")).encode())


def test_digest_is_independent_of_block_boundaries() -> None:
    whole = [block(0, b"a", b"bb", b"ccc", b"dddd")]
    for counts in ([4], [1, 3], [2, 2], [3, 1], [1, 1, 1, 1]):
        pieces = list(regroup_blocks(iter(whole), counts))
        assert [sum(len(b.ends) for b in group) for group in pieces] == counts
        assert (
            MessageDigest([b for group in pieces for b in group]).hexdigest()
            == MessageDigest(whole).hexdigest()
        )
    assert (
        MessageDigest([block(0, b"ab", b"b")]).hexdigest()
        != MessageDigest([block(0, b"a", b"bb")]).hexdigest()
    )


def test_short_key_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MQ_BACKUP_KEY", "short")
    with pytest.raises(BackupError, match="openssl rand"):
        Keys.load()


def test_round_of_an_earlier_release_keeps_its_hash() -> None:
    begun = ArchivedLogStart(2, "/", "orders", {"uid": ""}, 0, 0)
    assert (
        Round(1, 1.0, begun=(begun,)).chain_hash("")
        == "ccf9eaa80880b1d4f1b71284032bdc483431d070832933c1be932272ecde7c8d"
    )
