"""A catalog of incidents and healthy patterns, which tests the default alert rules as a whole.

Each module in ``groups`` has a tuple ``ENTRIES``. ``entry`` defines their format, ``model`` simulates their
queues, and ``runner`` plays them to the console. docs/reference/alert-catalog.md is generated from them.
"""

from __future__ import annotations

import pkgutil
from importlib import import_module

from tests.console.alerts.catalog import groups
from tests.console.alerts.catalog.entry import Entry


def load_entries() -> list[Entry]:
    modules = (f"{groups.__name__}.{module.name}" for module in pkgutil.iter_modules(groups.__path__))
    return [entry for name in modules for entry in import_module(name).ENTRIES]
