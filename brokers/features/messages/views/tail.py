"""Live tail pages. A tail runs only while a WebSocket is subscribed to its page."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, ClassVar, Final

from django.core.signing import BadSignature, TimestampSigner
from django.http import QueryDict

from brokers.adapters.interfaces.tails import TailKind, TailSource
from brokers.features.messages.tail_reader import TailReader, TailStatus
from brokers.framework.live.locale import Locale
from brokers.framework.live.page import AppendOnlyList, Context, Page
from brokers.framework.live.state import State
from brokers.framework.message_audit import record_message_access
from brokers.framework.operations.search_gaps import describe_search_gaps
from brokers.framework.permissions.authorization import CLUSTER, VIEW, Access
from brokers.framework.ui.form_values import parse_search

START_TOKEN_TTL_S: Final = 3600


class TailPage(Page):
    """Shows a sample of the messages that pass the queue or exchange in the URL."""

    permission = VIEW
    reads_messages = True
    template = "messages/tail/page.html"
    partials: ClassVar[Sequence[str]] = ("messages/tail/_status.html",)
    changes_with = ("tick",)
    kind: ClassVar[TailKind]

    _reader: TailReader | None = None
    search_error = ""

    def clean(self, query: QueryDict) -> dict[str, str]:
        params = {"search": query.get("search", "").strip()}
        try:
            parse_search(query)
        except ValueError as error:
            self.search_error = str(error)  # shown beside the field, which keeps the input
        self.binds_queue = self.cluster.adapter().tail_binds_queue
        with suppress(BadSignature):  # The page then shows the Start button.
            if self.binds_queue and self._signer.unsign(query.get("start", ""), START_TOKEN_TTL_S):
                self.cluster.authorize(Access(writes=(CLUSTER,)))
                params["start"] = query.get("start", "")
        return {name: value for name, value in params.items() if value}

    @property
    def start_token(self) -> str:
        """The value of the Start button. A binding changes the routing, so a forged link must not create one."""
        return self._signer.sign("tail")

    @property
    def _signer(self) -> TimestampSigner:
        """A signer whose tokens end with the user's sessions."""
        sessions = self.cluster.principal and self.cluster.principal.user.get_session_auth_hash()
        return TimestampSigner(salt=f"start-tail {self._user_id} {sessions} {self.path}", sep=".")

    @property
    def _user_id(self) -> int | None:
        return self.cluster.principal.user.pk if self.cluster.principal else None

    @property
    def source(self) -> TailSource:
        return TailSource(self.kind, self.names["vhost"], self.names["name"], self.params.get("search", ""))

    @property
    def is_started(self) -> bool:
        """True if the live tail should run: the search is valid, and the user pressed Start if that is required."""
        return not self.search_error and (not self.binds_queue or "start" in self.params)

    def audit_subscription(self) -> None:
        if self.is_started:
            source = self.source
            key = source.vhost, source.name
            record_message_access(self.cluster, "tailed", key, source=self.kind, searched=bool(source.search))

    def on_subscribed(self, refresh: Callable[[], None], locale: Locale) -> None:
        if self.is_started:
            self._reader = TailReader(self.cluster.adapter(), self.source, self._user_id, locale, refresh)
            self._reader.start()

    def on_unsubscribed(self) -> None:
        if self._reader is not None:
            self._reader.stop()

    def context(self, state: State) -> dict[str, Any]:
        status = self._reader.status if self._reader else TailStatus()
        return {
            **self.names,
            "search": self.source.search,
            "status": status,
            "search_gaps": describe_search_gaps(status.search_gaps),
        }

    def appended(self, context: Context) -> AppendOnlyList | None:
        return AppendOnlyList("messages/tail/_incoming.html", self._reader.rows) if self._reader else None


class QueueTailPage(TailPage):
    """The messages that are sent to a queue."""

    kind = "queue"
    section = "queues"
    supports_queue_scope = True
    required_capability = "tail_queue"
    partials = (*TailPage.partials, "queues/detail/_state.html", "traffic_control/_restrictions.html")

    def context(self, state: State) -> dict[str, Any]:
        queue = state.queues.get((self.names["vhost"], self.names["name"]))
        return {**super().context(state), "queue": queue, "tab": "queue-tail"}


class ExchangeTailPage(TailPage):
    """The messages that pass an exchange. They may go to any queue, so limited roles cannot open this page."""

    kind = "exchange"
    section = "topology"

    @property
    def can_bind(self) -> bool:
        """True if the user may start a tail that binds a queue. Not for use in partials."""
        return self.cluster.allows(Access(writes=(CLUSTER,)))
