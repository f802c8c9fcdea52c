"""Builds single components of a node from test doubles."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import fields
from types import SimpleNamespace
from unittest.mock import Mock

from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents

LAYERS = {"cluster": ClusterComponents, "messaging": MessagingComponents}


def assemble[Component](component: Callable[..., Component], **collaborators: object) -> Component:
    """Construct ``component`` from ``collaborators``, which also supply the parts of its layers.

    An omitted one has no attributes, so using it fails. The default scheduler never runs the registered work.
    """
    collaborators.setdefault("scheduler", SimpleNamespace(on_tick=Mock(), on_deadline=Mock()))

    def argument(name: str) -> object:
        if name in LAYERS:
            return SimpleNamespace(**{part.name: argument(part.name) for part in fields(LAYERS[name])})
        return collaborators.get(name, SimpleNamespace())

    return component(**{name: argument(name) for name in inspect.signature(component).parameters})
