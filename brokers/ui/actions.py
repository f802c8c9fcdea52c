"""The pages and actions that the global search finds, besides the sidebar's sections."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from django.urls import reverse
from django.utils.functional import Promise
from django.utils.translation import gettext_lazy as _

from brokers.adapters.types import Capability
from brokers.models import Cluster
from brokers.ui.base import can_open


@dataclass(frozen=True, slots=True)
class Action:
    """A page or dialog. ``url_name`` takes the cluster, then the queue if it acts on one, then ``args``."""

    url_name: str
    title: str | Promise
    keywords: str = ""
    """Other English words that users search for."""
    args: tuple[str, ...] = ()
    query: str = ""
    capability: Capability | None = None

    @property
    def texts(self) -> tuple[str, ...]:
        return str(self.title), self.url_name, self.keywords

    def url(self, cluster: Cluster, *queue: str) -> str:
        """Return the URL, or "" if the user may not open it or the cluster does not support it."""
        path = reverse(self.url_name, args=(cluster.slug, *queue, *self.args))
        if self.capability in cluster.adapter().unsupported_capabilities or not can_open(cluster, path):
            return ""
        return path + self.query


ACTIONS: Final = (
    Action("definitions-file", _("Import definitions"), "import upload load json", capability="back_up"),
    Action("definitions", _("Export definitions"), "export download json", capability="back_up"),
    Action("queues-deleted", _("Restore a deleted queue"), "restore undelete recover", capability="archive"),
    Action("archive-restore", _("Point-in-time recovery"), "recover pitr", capability="archive"),
    Action("archive", _("Continuous archive"), "enable archiving", capability="archive"),
    Action("backup-new", _("Back up now"), "create", capability="back_up"),
    Action("backup-schedule", _("Backup schedule"), capability="back_up"),
    Action("queue-declare", _("Declare a queue"), "add create new"),
    Action("exchange-declare", _("Declare an exchange"), "add create new"),
    Action("policy-set", _("Add a policy"), "add create new"),
    Action("vhost-set", _("Add a virtual host"), "add create new"),
    Action("broker-user-add", _("Add a broker user"), "create new"),
    Action("settings-console-user-add", _("Add a console user"), "create new invite"),
    Action("settings-cluster-add", _("Add cluster"), "connect new rabbitmq"),
    Action("channel-add", _("Add webhook"), "alerts notifications notify webhook", ("webhook",)),
    Action("channel-add", _("Add email"), "alerts notifications notify email", ("email",)),
    Action("channel-add", _("Add chat or pager"), "alerts notifications slack teams pagerduty", ("apprise",)),
    Action("rule-new", _("Add an alert rule"), "add alert create"),
    Action("silence-new", _("Silence alerts"), "alerts mute"),
    Action("rebalance", _("Rebalance leaders"), "leaders"),
    Action("audit", _("Audit log"), "log"),
    Action("events", _("Events")),
)
QUEUE_ACTIONS: Final = (
    Action("redrive", _("Move messages"), "move messages", query="?of_queue=1"),
    Action("queue-upload", _("Import messages"), "import messages"),
    Action("export", _("Export messages"), "download messages", query="?of_queue=1"),
    Action("queue-publish", _("Publish a message"), "send message", capability="publish"),
    Action("queue-purge", _("Purge"), "empty"),
)
