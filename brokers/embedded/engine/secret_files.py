"""Reads secret settings from files: ``NAME_FILE=/run/secrets/name`` sets ``NAME``.

See docs/reference/configuration.md.
Every entry point calls ``apply`` once, and all other code reads only the plain variables.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, MutableMapping
from pathlib import Path
from typing import Final

from brokers.system.environment import VARIABLES, ConfigError

SECRET_VARIABLES: Final = tuple(
    name for name, variable in VARIABLES.items() if variable.is_secret and "_TLS_" not in name
)
"""The names of the secret variables. TLS key passwords are excluded, because broker processes need them."""
MAX_SECRET_BYTES: Final = 16 << 10


def find_files(environment: Mapping[str, str] = os.environ) -> dict[str, Path]:
    """Return the file that each ``NAME_FILE`` in ``environment`` names, by ``NAME``."""
    return {name: Path(path) for name in SECRET_VARIABLES if (path := environment.get(f"{name}_FILE"))}


def apply(environment: MutableMapping[str, str] = os.environ) -> dict[str, Path]:
    """Replace each ``NAME_FILE`` in ``environment`` with ``NAME``, and return the files by ``NAME``.

    Child processes therefore inherit only one form, and a supervisor that withholds ``NAME`` from a process
    withholds the path too. Raises ``ConfigError`` and changes nothing if a file cannot be used.
    """
    files = find_files(environment)
    for name in files:
        if environment.get(name):
            raise ConfigError(f"both {name} and {name}_FILE are set; unset one of them")
    environment.update({name: read_secret(f"{name}_FILE", path) for name, path in files.items()})
    for name in files:
        del environment[f"{name}_FILE"]
    return files


def read_secret(variable: str, path: Path) -> str:
    """Return the text in ``path`` without trailing line breaks. A ``ConfigError`` names ``variable``."""
    try:
        with path.open("rb") as file:
            content = file.read(MAX_SECRET_BYTES + 1)
    except OSError as error:
        raise ConfigError(
            f"{variable} is {path}, which cannot be read: {error.strerror}; "
            f"check that the file exists and that user ID {os.geteuid()} may read it"
        ) from error
    if len(content) > MAX_SECRET_BYTES or b"\0" in content:
        raise ConfigError(
            f"{variable} is {path}, which must contain text of at most {MAX_SECRET_BYTES} bytes"
        )
    if not (secret := os.fsdecode(content.rstrip(b"\r\n"))):
        # An empty value counts as unset, which would silently select a default such as the password "guest".
        raise ConfigError(
            f"{variable} is {path}, which is empty; write the secret to it, or unset {variable}"
        )
    return secret
