"""The documentation names the image's Python packages that have a GNU license."""

from __future__ import annotations

from importlib.metadata import distributions

from packaging.utils import canonicalize_name

from mqconsole.paths import SOURCE_ROOT
from tests.release_check.audit import read_python_lock


def test_lgpl_packages_are_named() -> None:
    in_image = {package.name for package in read_python_lock(SOURCE_ROOT / "requirements/image.lock")}
    names = in_image & {
        canonicalize_name(metadata["Name"])
        for metadata in (distribution.metadata for distribution in distributions())
        for field in ("License", "License-Expression", "Classifier")
        if "GPL" in str(metadata.get_all(field))
    }
    page = (SOURCE_ROOT / "docs/getting-started/containers.md").read_text("utf-8")
    assert "psycopg" in names
    assert not [name for name in names if f"`{name}`" not in page.partition("## Licenses")[2]]
