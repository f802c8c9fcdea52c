"""Which definitions a backup includes."""

from __future__ import annotations

from brokers.adapters.interfaces.shovels import MOVE_PREFIX, without_console_objects


def test_temporary_move_resources_are_excluded() -> None:
    name = f"{MOVE_PREFIX}1"
    permanent = {
        "users": [{"name": "shop"}],
        "permissions": [{"user": "shop", "vhost": "/"}],
        "parameters": [{"component": "shovel", "name": "nightly"}],
        "exchanges": [{"name": "orders"}, {"name": name}],
        "bindings": [{"source": "orders", "destination": "mail"}, {"source": name, "destination": "mail"}],
    }
    temporary = {
        "users": [{"name": name}],
        "permissions": [{"user": name, "vhost": "/"}],
        "parameters": [{"component": "shovel", "name": name}],
        "exchanges": [],
        "bindings": [{"source": name, "destination": name}],
    }
    assert (
        without_console_objects({section: rows + temporary[section] for section, rows in permanent.items()})
        == permanent
    )
