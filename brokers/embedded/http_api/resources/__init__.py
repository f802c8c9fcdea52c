"""The API's endpoints, one module per group of resources."""

from typing import Final

from brokers.embedded.http_api.resources import (
    bindings,
    clients,
    definitions,
    exchanges,
    features,
    health,
    links,
    nodes,
    overview,
    parameters,
    permissions,
    policies,
    queue_actions,
    queues,
    replicas,
    users,
    vhosts,
)

_MODULES: Final = (
    overview,
    nodes,
    health,
    clients,
    users,
    vhosts,
    permissions,
    policies,
    parameters,
    links,
    definitions,
    features,
    queues,
    queue_actions,
    replicas,
    exchanges,
    bindings,
)
ROUTES: Final = tuple(route for module in _MODULES for route in module.routes)
