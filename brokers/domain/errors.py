"""Errors that cluster adapters raise."""

from __future__ import annotations


class ClusterError(Exception):
    """A cluster request failed. The message tells the operator what failed and why."""


class ClusterUnavailable(ClusterError):
    """No node of the cluster responded."""


class NotFound(ClusterError):
    """The requested object does not exist in the cluster."""


class RequestRejected(ClusterError):
    """The cluster rejected the request or does not support it."""


class TemporarilyUnavailable(RequestRejected):
    """The cluster cannot serve the request now, because it has no leader or is overloaded."""


class UpgradeRequired(RequestRejected):
    """The request needs a newer release on all nodes."""


class OutcomeUnknown(ClusterError):
    """The connection was lost before the reply, so the request may or may not have taken effect."""
