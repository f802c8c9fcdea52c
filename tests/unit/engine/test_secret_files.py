"""The ``_FILE`` form of secret settings."""

from __future__ import annotations

from pathlib import Path

import pytest

from brokers.embedded.engine import secret_files
from brokers.embedded.engine.config import ConfigError


@pytest.mark.parametrize("ending", [b"", b"\n", b"\r\n"])
def test_file_replaces_its_variable_and_loses_only_line_breaks(tmp_path: Path, ending: bytes) -> None:
    (path := tmp_path / "key").write_bytes(b" a secret " + ending)
    environment = {"MQ_SECRET_KEY_FILE": str(path), "MQ_SECRET_KEY": ""}
    assert secret_files.apply(environment) == {"MQ_SECRET_KEY": path}
    assert secret_files.apply(environment) == {}
    assert environment == {"MQ_SECRET_KEY": " a secret "}


@pytest.mark.parametrize(
    ("content", "value", "problem"),
    [
        (None, "", "cannot be read"),
        (b"\n", "", "is empty"),
        (b"a\0b", "", "must contain text"),
        (b"canary", "canary", "both MQ_DEFAULT_PASSWORD and MQ_DEFAULT_PASSWORD_FILE"),
    ],
)
def test_unusable_file_is_an_error(tmp_path: Path, content: bytes | None, value: str, problem: str) -> None:
    if content is not None:
        (tmp_path / "password").write_bytes(content)
    environment = {"MQ_DEFAULT_PASSWORD_FILE": str(tmp_path / "password"), "MQ_DEFAULT_PASSWORD": value}
    with pytest.raises(ConfigError, match=problem) as raised:
        secret_files.apply(environment)
    assert "canary" not in str(raised.value)
