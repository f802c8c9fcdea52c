"""Pre-releases are ordered and packaged correctly."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from brokers.embedded.engine import RELEASE
from mqconsole.paths import SOURCE_ROOT
from tests.upgrade import releases, test_public_names
from tests.upgrade.releases import format_chart_version, list_releases, parse_version


@pytest.fixture
def releases_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(releases, "RELEASES_DIR", tmp_path)
    return tmp_path


def test_pre_releases_precede_their_release(releases_dir: Path) -> None:
    versions = ["0.9.0", "0.10.0", "1.0.0b1", "1.0.0rc2", "1.0.0rc10", "1.0.0", "1.0.1"]
    for version in versions:
        (releases_dir / version).mkdir()
    assert [release.version for release in list_releases()] == versions


@pytest.mark.parametrize(
    ("version", "unreleased", "expected"),
    [
        ("1.1.0", "### Fixed", "1.1.0"),
        ("1.1.0", "", "1.0.1"),
        ("1.1.1", "", "1.1.0"),
        ("1.2.0rc1", "", "1.1.0"),
    ],
)
def test_upgrades_start_from_the_previous_release(
    releases_dir: Path,
    tmp_path_factory: pytest.TempPathFactory,
    monkeypatch: pytest.MonkeyPatch,
    version: str,
    unreleased: str,
    expected: str,
) -> None:
    for stored in ("0.9.0", "1.0.0", "1.0.1", "1.1.0", "1.2.0rc1"):
        (releases_dir / stored).mkdir()
    root = tmp_path_factory.mktemp("checkout")
    (root / "CHANGELOG.md").write_text(f"## [Unreleased]\n\n{unreleased}\n\n## [{version}]\n\n### Added\n")
    monkeypatch.setattr(releases, "PROJECT_ROOT", root)
    monkeypatch.setattr(releases, "RELEASE", version)
    assert releases.find_previous_release().version == expected


def test_pre_release_does_not_end_a_deprecation_period(
    releases_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(test_public_names.DEPRECATED, "MQ_OLD", "0.9.0")
    for version, can_be_removed in ("0.9.0", False), ("1.0.0rc1", False), ("1.0.0", True):
        (releases_dir / version).mkdir()
        assert test_public_names.can_be_removed("MQ_OLD") is can_be_removed


@pytest.mark.parametrize("text", ["1.0", "1.0.0-rc.1", "v1.0.0", "1.0.0+73b2e72"])
def test_other_spellings_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="use the form"):
        parse_version(text)


@pytest.mark.parametrize(("version", "expected"), [("1.0.0", "1.0.0"), ("1.0.0rc1", "1.0.0-rc.1")])
def test_chart_version_follows_semantic_versioning(version: str, expected: str) -> None:
    assert format_chart_version(version) == expected


def test_chart_has_the_version_of_the_release() -> None:
    chart = yaml.safe_load((SOURCE_ROOT / "deploy/helm/mqconsole/Chart.yaml").read_text())
    assert chart["version"] == format_chart_version(RELEASE)
    assert chart["appVersion"] == RELEASE
