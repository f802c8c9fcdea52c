"""The releases in ``tests/data/releases``. The README in that folder describes their files."""

from __future__ import annotations

import hashlib
import io
import json
import os
import re
import subprocess
import tarfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from packaging.version import Version

from brokers.embedded.engine import RELEASE
from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.prerequisites import require_program, skip_loudly

RELEASES_DIR: Final = PROJECT_ROOT / "tests" / "data" / "releases"
TEST_PASSWORD: Final = "test-data-not-a-secret"
ENVIRONMENT: Final = {
    "MQ_SECRET_KEY": "test-data-not-a-secret-key-" + "0" * 32,
    "MQ_BACKUP_KEY": "test-data-not-a-backup-key",
    "MQ_MQTT_MAX_SESSION_EXPIRY": str(2**32 - 1),
}
"""The settings with which all stored data was written. Never change them."""
MAX_LITERAL_BYTES: Final = 60
_SIZE_HEADER: Final = "MQCONSOLE.size"

Manifest = dict[str, Any]


@dataclass(frozen=True)
class Release:
    version: str

    @property
    def folder(self) -> Path:
        return RELEASES_DIR / self.version

    @property
    def commit(self) -> str:
        """The commit whose code wrote the data. Build it to run this release."""
        return (self.folder / "commit").read_text(encoding="ascii").strip()

    @property
    def cluster_format(self) -> int:
        return int(self.read_manifest()["cluster_format"])

    def check_out(self, folder: Path) -> Path:
        """Write the code to the empty ``folder``, and return it. Skip the test if Git lacks the commit."""
        require_program("git", "git")
        git = subprocess.run(["git", "archive", self.commit], cwd=PROJECT_ROOT, capture_output=True)
        if git.returncode:
            skip_loudly(
                f"cannot read commit {self.commit} of release {self.version} ({git.stderr.decode().strip()}); "
                "in a shallow clone, run: git fetch --unshallow"
            )
        subprocess.run(["tar", "--extract", "--directory", folder], input=git.stdout, check=True)
        # The version then includes the commit, and so differs from that of code with the same release number.
        (folder / ".git").mkdir()
        (folder / ".git" / "HEAD").write_text(self.commit, encoding="ascii")
        return folder

    def read_manifest(self) -> Manifest:
        manifest: Manifest = json.loads((self.folder / "manifest.json").read_bytes())
        return manifest

    def write_manifest(self, manifest: Manifest) -> None:
        """Write one expectation per line."""
        sections = (
            f'"{key}": '
            + (
                "[\n" + ",\n".join(map(json.dumps, value)) + "\n]"
                if isinstance(value, list)
                else json.dumps(value)
            )
            for key, value in manifest.items()
        )
        (self.folder / "manifest.json").write_text("{\n" + ",\n".join(sections) + "\n}\n", encoding="ascii")

    def pack(self, files: dict[str, bytes]) -> None:
        """Store ``files`` without owners and times, and without the zeros at the end of preallocated files."""
        with tarfile.open(self.folder / "data.tar.xz", "w:xz") as archive:
            for name, content in sorted(files.items()):
                member = tarfile.TarInfo(name)
                written = content.rstrip(b"\0")
                member.size = len(written)
                member.pax_headers = {_SIZE_HEADER: str(len(content))}
                archive.addfile(member, io.BytesIO(written))

    def unpack(self, target: Path) -> Path:
        """Create the data directories ``primary`` and ``standby`` in ``target``, and return ``target``."""
        with tarfile.open(self.folder / "data.tar.xz") as archive:
            for member in archive:
                path = target / member.name
                content = archive.extractfile(member)
                assert content is not None
                path.parent.mkdir(parents=True, exist_ok=True)
                path.touch(0o600)
                path.write_bytes(content.read())
                os.truncate(path, int(member.pax_headers[_SIZE_HEADER]))
        return target


def parse_version(text: str) -> Version:
    """Parse ``1.0.0`` or ``1.0.0rc1``. Reject other spellings, which the names of the packages would not retain."""
    if not re.fullmatch(r"\d+\.\d+\.\d+((a|b|rc)\d+)?", text):
        raise ValueError(f"invalid version {text!r}: use the form 1.0.0 or 1.0.0rc1")
    return Version(text)


def format_chart_version(text: str) -> str:
    """Return a version in the form of Semantic Versioning, which Helm requires: ``1.0.0-rc.1`` for ``1.0.0rc1``."""
    version = parse_version(text)
    return version.base_version + ("-{}.{}".format(*version.pre) if version.pre else "")


def list_releases() -> list[Release]:
    """Return the stored releases, oldest first."""
    versions = (path.name for path in RELEASES_DIR.iterdir() if path.is_dir())
    return [Release(version) for version in sorted(versions, key=parse_version)]


def list_final_releases() -> list[Release]:
    """Return the stored releases without the pre-releases, oldest first."""
    return [release for release in list_releases() if not parse_version(release.version).is_prerelease]


def find_previous_release() -> Release:
    """Return the newest final release that is older than this code. Users upgrade from it.

    ``RELEASE`` changes only when a release is made. Until then, the changelog shows that this code is newer.
    """
    changelog = (PROJECT_ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    releases = list_final_releases()
    if not re.search(r"^## \[Unreleased\]\s+### ", changelog, re.MULTILINE):
        releases = [
            release for release in releases if parse_version(release.version) < parse_version(RELEASE)
        ]
    return releases[-1]


def describe_body(body: bytes) -> str:
    """Return a message body as a manifest lists it: short text as it is, anything else as a digest."""
    is_text = len(body) <= MAX_LITERAL_BYTES and body.isascii()
    return body.decode() if is_text else f"sha256:{hashlib.sha256(body).hexdigest()}"


def restrict(actual: Any, expected: Any) -> Any:
    """Return ``actual`` without the keys that ``expected`` lacks, at any depth. Later releases may add keys."""
    if isinstance(actual, dict) and isinstance(expected, dict):
        return {key: restrict(actual[key], value) for key, value in expected.items() if key in actual}
    if isinstance(actual, list) and isinstance(expected, list):
        return [*map(restrict, actual, expected, strict=False), *actual[len(expected) :]]
    return actual


def assert_matches(actual: Any, expected: Any, subject: object) -> None:
    found = restrict(actual, expected)
    assert found == expected, f"{subject} differs from the manifest\nexpected: {expected}\nfound:    {found}"
