"""Locations of resources and data, in a checkout and in an installed wheel.

A checkout has its resources at the top level of the repository. A wheel has them, with the same relative paths,
in ``mqconsole/resources`` (see hatch_build.py).
"""

from __future__ import annotations

import os
from collections.abc import MutableMapping
from pathlib import Path
from typing import Final
from urllib.parse import quote

from brokers.system.environment import VARIABLES, env
from brokers.system.environment.variable import PATH
from mqconsole.container import volume

_PACKAGE_DIR: Final = Path(__file__).resolve().parent

SOURCE_ROOT: Final = _PACKAGE_DIR.parent
"""The directory that contains the Python packages: the checkout, or site-packages."""
IS_CHECKOUT: Final = not (_PACKAGE_DIR / "resources").is_dir()

_RESOURCES_DIR: Final = SOURCE_ROOT if IS_CHECKOUT else _PACKAGE_DIR / "resources"
TEMPLATES_DIR: Final = _RESOURCES_DIR / "templates"
STATIC_DIR: Final = _RESOURCES_DIR / "static"
LOCALE_DIR: Final = _RESOURCES_DIR / "locale"
RUNBOOKS_DIR: Final = _RESOURCES_DIR / "docs" / "runbooks"
UPLOT_DIR: Final = _RESOURCES_DIR / "assets" / "node_modules" / "uplot" / "dist"

PATH_VARIABLES: Final = (
    *(name for name, variable in VARIABLES.items() if variable.kind is PATH),
    "AWS_CA_BUNDLE",
    "AWS_CONFIG_FILE",
    "AWS_SHARED_CREDENTIALS_FILE",
    "SSL_CERT_FILE",
)
_SQLITE_PREFIX: Final = "sqlite:///"


def data_dir() -> Path:
    """Return ``MQ_HOME``, or its default: ``var`` in a checkout, otherwise the user's XDG data directory."""
    return unresolved_data_dir().resolve()


def unresolved_data_dir() -> Path:
    """Return ``data_dir`` without following symbolic links."""
    if configured := env.MQ_HOME:
        is_image_default = env.MQ_CONTAINER and Path(configured) == volume.DEFAULT_HOME
        return (volume.locate_home() if is_image_default else Path(configured).expanduser()).absolute()
    if IS_CHECKOUT:
        return SOURCE_ROOT / "var"
    # The XDG Base Directory Specification says to ignore a relative path.
    xdg_data_home = Path(os.environ.get("XDG_DATA_HOME", ""))
    base = xdg_data_home if xdg_data_home.is_absolute() else Path.home() / ".local" / "share"
    return base / "mqconsole"


def make_paths_absolute(environ: MutableMapping[str, str]) -> None:
    """Resolve the relative paths in ``environ`` against the working directory.

    Child processes run in ``SOURCE_ROOT``, because Daphne and Celery import from their working directory.
    A relative path would therefore point into site-packages.
    """
    for name in PATH_VARIABLES:
        value = environ.get(name)
        if value and "://" not in value:
            environ[name] = os.path.abspath(os.path.expanduser(value))
    url = environ.get("DATABASE_URL", "")
    database = url.removeprefix(_SQLITE_PREFIX)
    if url.startswith(_SQLITE_PREFIX) and database and not database.startswith(("/", ":memory:")):
        environ["DATABASE_URL"] = f"{_SQLITE_PREFIX}{quote(os.getcwd())}/{database}"
