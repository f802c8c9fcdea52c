"""Archive storage: one folder per archive next to the backups, on any fsspec file system.

File names are generated here and never taken from an archive, so no path can escape the store's root.
"""

from __future__ import annotations

import math
import os
import re
import shutil
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import ClassVar, Final, NamedTuple

from brokers.backup_storage.errors import BackupError, StoreFailed, StoreFull
from brokers.backup_storage.store import PARTIAL_SUFFIX, Store, storage_error, sync_folder
from brokers.system import clock
from brokers.system.directories import create_directory
from brokers.text.translatable import gettext as _

HEAD_FILE: Final = "head.json"
IDENTITY_FILE: Final = "identity"
FENCE_FILE: Final = "fence"
MAX_FENCE_BYTES: Final = 200
MAX_LISTED_KEYS: Final = 1_000
MAX_RESERVE_BYTES: Final = 64 << 20
MAX_RESERVE_FRACTION: Final = 0.05
"""The reserve of a local disk is the smaller of these. Only the manifest may use it, so that pruning can run."""
RESERVE_FACTORS: Final = {"chunks": 1, "definitions": 1, "bases": 4}
"""The multiple of the reserve that the files of each folder leave free. Rounds outlast base snapshots."""
DISK_ALARM_FACTOR: Final = 1.25
"""On the nodes' disk, this multiple of their alarm's limit stays free too. An alarm clears only above its limit."""
TAKEOVER_DELAY_S: Final = 1.0
"""A new writer waits this long for a write that its predecessor started before the fence changed."""
FILE_PATTERN: Final = re.compile(
    r"identity|fence|head\.json|segments/[0-9]{8}\.json\.zst|carry/[0-9]{8}\.json\.zst"
    r"|definitions/[0-9]{10}\.json\.zst|chunks/[0-9]{10}(-[0-9]{10})?\.mqa"
    r"|bases/[0-9]{1,20}-[0-9]{1,20}-[0-9a-f]{8}/(list\.json\.zst|state\.zst|[0-9]{6}\.mqb\.zst)"
)
FOLDER_PATTERN: Final = re.compile(
    r"segments|carry|definitions|chunks|bases(/[0-9]{1,20}-[0-9]{1,20}-[0-9a-f]{8})?"
)


class Fence(NamedTuple):
    """Identifies the only writer of an archive: the epoch of its site, and a token within that site."""

    epoch: int = 0
    token: str = ""


class NodeDisk(NamedTuple):
    """A folder on the disk of this machine's nodes, and the free space below which they block publishers."""

    path: Path
    alarm_bytes: int


def check_epoch(name: str, epoch: int, site_epoch: int) -> None:
    """Raise BackupError if the archive was written in a later ``epoch`` than that of this site."""
    if epoch > site_epoch:
        raise BackupError(
            _(
                "archive %(name)s belongs to a site with epoch %(epoch)s, but this site has epoch %(own)s; "
                "rejoin that site as its standby, or start a new archive"
            )
            % {"name": name, "epoch": epoch, "own": site_epoch}
        )


class ArchiveStore(Store):
    """The archives under one storage URL. All methods raise BackupError on storage errors."""

    file_pattern: ClassVar = FILE_PATTERN
    node_disk: NodeDisk | None = None
    _fence: Fence | None = None

    def claim(self, name: str, fence: Fence, head_epoch: int) -> None:
        """Become the archive's writer. Later writes and deletions fail once another writer has claimed it.

        Raises BackupError if a site with a higher epoch has written the fence file or the head. The head alone is
        not enough, because every round of a former primary replaces it.
        """
        stored = self._read_fence(name)
        self._fence = fence
        check_epoch(name, max(stored.epoch, head_epoch), fence.epoch)
        if stored != fence:
            self.write(name, FENCE_FILE, f"{fence.epoch} {fence.token}\n".encode())
            clock.sleep(TAKEOVER_DELAY_S)

    def _read_fence(self, name: str) -> Fence:
        try:
            match = re.fullmatch(rb"(\d+) (\w*)\n", self.read_slice(name, FENCE_FILE, 0, MAX_FENCE_BYTES))
        except StoreFailed:
            raise
        except BackupError:
            return Fence()  # The file is missing.
        return Fence(int(match[1]), match[2].decode()) if match else Fence()

    def check_fence(self, name: str) -> None:
        """Raise BackupError if another writer has claimed the archive."""
        if self._fence is not None and self._read_fence(name) != self._fence:
            raise BackupError(_("another archiver has taken over archive %s") % name)

    def write(self, name: str, file: str, data: bytes) -> None:
        """Write a file and read it back, so that a lost or torn write is never recorded as archived.

        Raises StoreFull if the file would use the reserve of a local disk.
        """
        if file not in (FENCE_FILE, IDENTITY_FILE):
            self.check_fence(name)
        if self._is_local and (factor := RESERVE_FACTORS.get(file.partition("/")[0])):
            self._check_free_space(name, len(data), factor)
        super().write(name, file, data)
        if self.read_slice(name, file, 0, len(data) + 1) != data:
            raise BackupError(
                f"{file} of archive {name} differs from what was just written; check {self.url}"
            )

    def _check_free_space(self, name: str, size: int, factor: int) -> None:
        try:
            disk = shutil.disk_usage(self._folder(name))
            alarm_bytes = self._get_alarm_bytes(disk.total, disk.free)
        except OSError as error:
            raise storage_error(f"cannot read the free space of {self.url}", error) from error
        reserve = factor * min(MAX_RESERVE_BYTES, MAX_RESERVE_FRACTION * disk.total)
        reserve += DISK_ALARM_FACTOR * alarm_bytes
        if disk.total and disk.free - size < reserve:  # Some network file systems report no size.
            raise StoreFull(
                _(
                    "the disk of %(store)s is almost full, and the archiver leaves %(reserve)s MiB free; add "
                    "disk space, or shorten the archive's retention period"
                )
                % {"store": self.url, "reserve": math.ceil(reserve / (1 << 20))}
            )

    def _get_alarm_bytes(self, total_bytes: int, free_bytes: int) -> int:
        """Return the limit of the nodes' disk alarm if they use the disk with these sizes, and otherwise 0."""
        if self.node_disk is None:
            return 0
        # Volumes that share their free space can have different device numbers, and separate ones the same size.
        disk = shutil.disk_usage(self.node_disk.path)
        is_shared = disk.total == total_bytes and abs(disk.free - free_bytes) < MAX_RESERVE_BYTES
        return self.node_disk.alarm_bytes if is_shared else 0

    def _create_folders(self, name: str, file: str) -> None:
        # Only the identity file creates the archive's folder. No other write succeeds on an empty mount point.
        if file == IDENTITY_FILE:
            super()._create_folders(name, file)
        for folder in reversed(Path(file).parents[:-1]):
            create_directory(self._folder(name) / folder, 0o777, sync_folder, parents=False)

    def exists(self, name: str, file: str) -> bool:
        try:
            return bool(self._files.exists(self._path(name, file)))
        except OSError as error:
            raise storage_error(f"cannot check for {file} of archive {name}", error) from error

    def read_range(self, name: str, file: str, offset: int, size: int) -> bytes:
        """Read ``size`` bytes at ``offset``. Raises BackupError if the file is too short."""
        data = self.read_slice(name, file, offset, offset + size)
        if len(data) != size:
            raise BackupError(
                f"{file} of archive {name} is truncated: cannot read {size} bytes at offset {offset}"
            )
        return data

    def list_folder(self, name: str, folder: str) -> list[str]:
        """Return a folder's entries as ``folder/name``, or an empty list if it does not exist."""
        if not FOLDER_PATTERN.fullmatch(folder):
            raise BackupError(f"{folder!r:.100} is not an archive folder")
        path = self._folder(name, folder)
        try:
            self._files.invalidate_cache()
            entries = self._files.ls(path, detail=False)  # ``exists`` would turn any error into False
        except FileNotFoundError:
            return []
        except OSError as error:
            raise storage_error(f"cannot list {folder} of archive {name}", error) from error
        names = (f"{folder}/{entry.rstrip('/').rsplit('/', 1)[-1]}" for entry in entries)
        # Skip temporary files left behind by a writer that was killed.
        return sorted(
            name for name in names if FILE_PATTERN.fullmatch(name) or FOLDER_PATTERN.fullmatch(name)
        )

    def walk(self, name: str, folder: str = "") -> Iterator[tuple[str, int]]:
        """Yield the path within the archive and the size in bytes of everything below ``folder``.

        The store is listed on demand, so files that are created or deleted meanwhile may or may not appear.
        """
        self._folder(name, folder)  # Rejects links.
        root = f"{self._folder(name)}/"
        prefix = f"{folder}/" if folder else ""
        try:
            if self._is_local:
                yield from _walk_local(root, prefix)
            elif self._is_s3:
                yield from self._walk_s3(root, prefix)
            else:
                yield from (item for item in self.sizes(name).items() if item[0].startswith(prefix))
        except OSError as error:
            raise self._listing_error(error) from error

    def _walk_s3(self, root: str, prefix: str) -> Iterator[tuple[str, int]]:
        bucket, _slash, key = root.partition("/")
        request = {"Bucket": bucket, "Prefix": key + prefix, "MaxKeys": MAX_LISTED_KEYS}
        while True:
            page = self._files.call_s3("list_objects_v2", **request)
            for item in page.get("Contents", ()):
                yield item["Key"].removeprefix(key), item["Size"]
            if not page.get("IsTruncated"):
                return
            request["ContinuationToken"] = page["NextContinuationToken"]

    def remove(self, name: str, files: Iterable[str]) -> None:
        """Delete files, or their temporary versions, from an archive. Missing ones are ignored."""
        for file in files:
            self.check_fence(name)
            suffix = PARTIAL_SUFFIX if file.endswith(PARTIAL_SUFFIX) else ""
            try:
                self._files.rm_file(self._path(name, file.removesuffix(suffix)) + suffix)
            except FileNotFoundError:
                continue
            except OSError as error:
                raise storage_error(f"cannot delete {file} of archive {name}", error) from error

    def remove_base_snapshot(self, name: str, folder: str) -> None:
        """Delete a base snapshot, its listing first, so that a partial one never looks complete."""
        if not FOLDER_PATTERN.fullmatch(folder) or "/" not in folder:
            raise BackupError(f"{folder!r:.100} is not a base snapshot folder")
        self.remove(name, [f"{folder}/list.json.zst"])
        try:
            self._files.rm(self._folder(name, folder), recursive=True)
        except FileNotFoundError:
            return
        except OSError as error:
            raise storage_error(f"cannot delete {folder} of archive {name}", error) from error


def _walk_local(root: str, prefix: str) -> Iterator[tuple[str, int]]:
    try:
        # An open iterator would keep the volume from being unmounted.
        names = sorted(os.listdir(root + prefix))
    except FileNotFoundError:
        return
    for name in names:
        try:
            status = os.lstat(root + prefix + name)
        except FileNotFoundError:
            continue
        yield prefix + name, status.st_size
        if stat.S_ISDIR(status.st_mode) and FOLDER_PATTERN.fullmatch(prefix + name):
            yield from _walk_local(root, f"{prefix}{name}/")
