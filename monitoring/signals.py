"""Notifies web processes of database changes that affect live pages or open WebSockets.

The channel layer delivers the messages: across processes with Redis, otherwise within one process. The hub
and the guard also poll every few seconds, so these messages reduce latency but are not needed for
correctness.
"""

from __future__ import annotations

import logging
from typing import Any, Final

from asgiref.sync import async_to_sync
from channels.layers import get_channel_layer
from django.contrib.auth import get_user_model
from django.contrib.auth.models import Group
from django.contrib.auth.signals import user_logged_out
from django.db import transaction
from django.db.models.signals import m2m_changed, post_delete, post_save

from brokers.models import Event, MaskingRule, Operation, RoleLimit
from monitoring.models import Alert

logger = logging.getLogger(__name__)

LIVE_CHANNEL_GROUP: Final = "live"
FEED_MESSAGE: Final = {"type": "live.feed"}
PERMISSIONS_MESSAGE: Final = {"type": "live.rights"}


def connect() -> None:
    """Connect the signal receivers. Call this once, when the app is ready."""
    user = get_user_model()
    for model in (Operation, Event, Alert):
        post_save.connect(_on_feed_changed, sender=model, dispatch_uid=f"live.feed.{model.__name__}")
    post_save.connect(_on_permissions_changed, sender=user, dispatch_uid="live.rights.user")
    for signal in (post_save, post_delete):
        signal.connect(_on_permissions_changed, sender=RoleLimit, dispatch_uid="live.rights.limit")
        signal.connect(_on_permissions_changed, sender=MaskingRule, dispatch_uid="live.rights.masking")
    for relation in (user.groups, user.user_permissions, Group.permissions):
        name = f"live.rights.{relation.through.__name__}"
        m2m_changed.connect(_on_permissions_changed, sender=relation.through, dispatch_uid=name)
    user_logged_out.connect(_on_permissions_changed, dispatch_uid="live.rights.logout")


def notify_feed_changed() -> None:
    """Refresh live pages after the commit. Call this after writes that bypass ``save()``."""
    transaction.on_commit(lambda: _broadcast(FEED_MESSAGE))


def _on_feed_changed(**kwargs: Any) -> None:
    notify_feed_changed()


def _on_permissions_changed(**kwargs: Any) -> None:
    transaction.on_commit(lambda: _broadcast(PERMISSIONS_MESSAGE))


def _broadcast(message: dict[str, str]) -> None:
    layer = get_channel_layer()
    if layer is None:
        return
    try:
        async_to_sync(layer.group_send)(LIVE_CHANNEL_GROUP, message)
    except (OSError, RuntimeError):
        # Polling will detect the change a little later.
        logger.warning("Cannot send %s to the channel layer", message["type"], exc_info=True)
