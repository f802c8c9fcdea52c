"""The adapter of a user to whom masking rules apply. See docs/design/messages.md#masking.

It masks all message content that an adapter returns. It never sends a search to the broker, which would match the
originals, so that even the length of an empty page could reveal a value. It searches the masked messages instead,
and lets the broker skip only those that cannot match. See docs/design/messages.md#masking.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cache, partial
from typing import Any, Final

from django.utils.crypto import salted_hmac
from msgspec import structs

from brokers.adapters.control.mqtt import RETAINED_QUEUE, Mqtt, MqttSessionDetails, RetainedPage
from brokers.adapters.control.traffic_control import MessageGroup, MessageGroups, TrafficControl
from brokers.adapters.interfaces.browser import (
    RANGE_CRITERIA,
    MessageBrowser,
    MessageCount,
    MessageSelection,
    ScanPage,
    criteria_of,
    remainder,
)
from brokers.adapters.interfaces.clients import Clients, RefusedData, Route, RouteReport
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.dead_letters import (
    DeadLetterGroup,
    DeadLetters,
    DeadLetterSummary,
    MessagePage,
)
from brokers.adapters.interfaces.messages import (
    DEFAULT_PREVIEW_BYTES,
    MAX_JSON_BYTES,
    Message,
    Messages,
    MessageSearch,
    SearchGap,
)
from brokers.adapters.interfaces.retained import Retained
from brokers.adapters.interfaces.tails import Tail, TailBatch, TailSource
from brokers.adapters.listing import Listing
from brokers.adapters.masked_search import create_candidate_filter
from brokers.adapters.proxy import override
from brokers.domain.content import SourceKey
from brokers.domain.errors import RequestRejected
from brokers.domain.types import QueueKey
from brokers.embedded.engine.control.dead_letter_causes import EXCEPTION_HEADERS as EXCEPTION_HEADERS
from brokers.embedded.engine.control.dead_letter_causes import (
    MAX_SHAPE_KEY_CHARS,
    MAX_TEXT_LENGTH,
    cause_details,
)
from brokers.embedded.engine.control.error_headers import SUMMARY_HEADERS
from brokers.embedded.engine.control.gate_rows import MAX_NAME_CHARACTERS
from brokers.embedded.engine.core.messages.searchable_body import SCHEMA_FORMATS
from brokers.embedded.engine.core.messages.table_values import from_json
from brokers.system import clock
from brokers.text.bodies.bounded_json import MAX_CHARS
from brokers.text.bodies.json_text import is_json
from brokers.text.bodies.masking import MASK, Mask
from brokers.text.bodies.message_body import CONTROL_CHARACTERS, DecodedBody
from brokers.text.client_data import ClientData
from brokers.text.translatable import gettext as _

BATCH_SIZE: Final = 25
"""Messages that are decoded together. Avro and Protobuf bodies of one batch share a limit on CPU time."""
MAX_SEARCH_PAGE_SIZE: Final = 50
"""Messages that a search reads at a time, so that they are masked within ``Masker.timeout_s``."""
MIN_SEARCH_PAGE_SIZE: Final = 10
"""Reading only as many candidates as a list has room for would crawl when it is almost full."""
MAX_PAGE_POSITIONS = 1 << 18
"""The positions that one page of a narrowed search covers, unless it is full before."""
PAGE_TIME_LIMIT_S = 5.0
"""Only a page with thousands of candidates that do not match reaches this limit."""
_MASKED_CRITERIA: Final = RANGE_CRITERIA | {
    "positions",
    "outcomes",
    "consumer",
    "dispositions",
    "settled_since",
    "settled_before",
    "due_since",
    "due_before",
    "snapshot",
    "causes",
    "search",
}
_UNDECODED: Final = DecodedBody("binary", None)
_LONG_WORD: Final = re.compile(r"[A-Za-z0-9+/#]{16,}")
_TRUNCATED_KEY: Final = re.compile(rf"[^,{{}} ][^,{{}}]{{{MAX_SHAPE_KEY_CHARS - 1},}}")
_ENCODED_GROUP_NAME: Final = re.compile(r".:[0-9a-f]+")
"""The name of a message group whose header is a table or an array. No rule can see the values in it."""


@dataclass(frozen=True)
class Masker:
    """Masks the results of adapters for one user."""

    mask_for: Callable[[str], Mask]
    """Returns the rules for a virtual host."""
    decode: Callable[[Sequence[Message], str], list[DecodedBody]]
    """Decodes the bodies of messages from the named queue."""
    timeout_s: float = 5.0
    """Time after which the rest of a page is masked entirely. A tiny compressed body can take a second."""
    schema_content_types: Callable[[str], Sequence[str]] = lambda _queue: ("",)
    """Returns the content types that ``decode`` reads with a schema in the named queue. "" stands for all."""

    def wrap(self, cluster: Cluster) -> Cluster:
        """Return ``cluster`` with masked reads. Redrives, replays and backups still transfer the originals."""
        return override(
            cluster,
            browser=partial(_MaskedBrowser, self),
            messages=lambda cluster: override(cluster.messages(), peek=self._peek, body=self._body),
            dead_letters=lambda cluster: override(cluster.dead_letters(), groups=self._causes),
            retained=lambda cluster: override(cluster.retained(), message=self._retained_message),
            traffic_control=lambda cluster: override(cluster.traffic_control(), message_groups=self._groups),
            mqtt=lambda cluster: override(
                cluster.mqtt(), session=self._session, retained_messages=self._last_values
            ),
            tail=self._tail,
            clients=lambda cluster: override(
                cluster.clients(), refused_data=self._refused_data, routes=self._routes
            ),
        )

    def mask_messages(self, queue: QueueKey, rows: Sequence[Message]) -> Sequence[Message]:
        """Return ``rows`` as the user may see them. A row that differs from its original has ``masked`` set."""
        if not (mask := self.mask_for(queue[0])):
            return rows
        return [row for row, _ in self._mask_rows(mask, queue, rows)]

    def _mask_rows(
        self, mask: Mask, queue: QueueKey, rows: Sequence[Message]
    ) -> Iterator[tuple[Message, bool]]:
        """Yield each masked row, and whether its body is hidden because it is not readable as text."""
        deadline = clock.monotonic() + self.timeout_s
        batches = (rows[start : start + BATCH_SIZE] for start in range(0, len(rows), BATCH_SIZE))
        bodies = (body for batch in batches for body in self.decode(batch, queue[1]))
        for row in rows:
            if clock.monotonic() < deadline:
                body = next(bodies)
                yield _mask_message(mask, row, body), _text_of(row, body) is None
            else:
                yield _mask_message(mask, {**row, "headers": {MASK: MASK}, "masked": True}, _UNDECODED), True

    def search(
        self, queue: QueueKey, rows: Sequence[Message], query: str, gaps: Counter[str]
    ) -> list[Message]:
        """Return the masked ``rows`` that match ``query``. Count the incompletely searched ones in ``gaps``.

        Only rows that pass every ``CandidateFilter`` for the query are counted, or a count could reveal a value.
        """
        search = _parse_search(query)
        matches = []
        for row, is_unreadable in self._mask_rows(self.mask_for(queue[0]), queue, rows):
            properties = {name: _to_value(value) for name, value in row["properties"].items()}
            headers = {name: _to_value(value) for name, value in row["headers"].items()}
            fields = {"exchange": row["exchange"], "routing_key": row["routing_key"], **properties}
            body = row["payload"].encode()
            is_match, gap = search.examine_values(fields, headers, body)
            if gap == SearchGap.FIELDS_TOO_LARGE and len(body) <= MAX_JSON_BYTES:
                gap = None  # The body is nested so deeply that it is shown as text, which has no fields.
            if is_match:
                matches.append(row)
            elif gap or row["truncated"] or is_unreadable:
                gaps[gap or SearchGap.MASKED] += 1
        return matches

    def _peek(self, messages: Messages, queue: QueueKey, **options: Any) -> MessagePage:
        page = messages.peek(queue, **options)
        return replace(page, messages=self.mask_messages(queue, page.messages))

    def _body(self, messages: Messages, queue: SourceKey, position: int) -> Iterator[bytes]:
        if self.mask_for(queue[0]):
            raise RequestRejected(
                _("This body is too large to mask. Downloading it requires the permission unmask_messages.")
            )
        return messages.body(queue, position)

    def reject_filter(self, queue: QueueKey, content_filter: object) -> None:
        if content_filter and self.mask_for(queue[0]):
            raise RequestRejected(
                _(
                    "This filter could reveal masked values, so it requires the permission unmask_messages. "
                    "Select the messages by position or time instead."
                )
            )

    def _causes(self, dead_letters: DeadLetters, queue: QueueKey) -> DeadLetterSummary:
        summary = dead_letters.groups(queue)
        if not (mask := self.mask_for(queue[0])):
            return summary
        return replace(summary, groups=tuple(_mask_group(mask, group) for group in summary.groups))

    def original_causes(self, cluster: Cluster, queue: QueueKey, causes: tuple[str, ...]) -> tuple[str, ...]:
        """Translate the IDs of causes that the user sees to those of the unmasked ``cluster``."""
        if not (causes and (mask := self.mask_for(queue[0]))):
            return causes
        ids = {_mask_group(mask, group).id: group.id for group in cluster.dead_letters().groups(queue).groups}
        if not ids.keys() >= set(causes):
            raise RequestRejected(_("The selected cause is no longer listed. Select a cause again."))
        return tuple(ids[cause] for cause in causes)

    def _retained_message(self, retained: Retained, queue: QueueKey, *args: int) -> Message:
        return self.mask_messages(queue, [retained.message(queue, *args)])[0]

    def _groups(self, control: TrafficControl, queue: QueueKey) -> MessageGroups:
        groups = control.message_groups(queue)
        if not (mask := self.mask_for(queue[0])):
            return groups

        def mask_name(group: MessageGroup) -> MessageGroup:
            name = mask.apply_to_text(group.name, is_truncated=len(group.name) >= MAX_NAME_CHARACTERS)
            is_hidden = mask.hides_header(groups.header or "") or _ENCODED_GROUP_NAME.fullmatch(group.name)
            return replace(group, name=MASK if is_hidden else name)

        return replace(
            groups,
            largest=tuple(map(mask_name, groups.largest)),
            blocked=tuple(map(mask_name, groups.blocked)),
        )

    def _session(self, mqtt: Mqtt, vhost: str, client_id: str) -> MqttSessionDetails:
        details = mqtt.session(vhost, client_id)
        return replace(details, will_topic=self.mask_for(vhost).apply_to_text(details.will_topic))

    def _last_values(self, mqtt: Mqtt, vhost: str, topic_filter: str, *args: int) -> RetainedPage:
        self.reject_filter((vhost, RETAINED_QUEUE), topic_filter)
        page = mqtt.retained_messages(vhost, topic_filter, *args)
        return structs.replace(page, messages=self.mask_messages((vhost, RETAINED_QUEUE), page.messages))

    def _refused_data(self, clients: Clients) -> Listing[RefusedData]:
        listing = clients.refused_data()
        rows = []
        for row in listing.rows:
            mask = self.mask_for(row.refusal.vhost)
            rows.append(replace(row, data=tuple(_mask_client_data(mask, item) for item in row.data)))
        return replace(listing, rows=rows)

    def _routes(self, clients: Clients, cursor: Mapping[str, float]) -> RouteReport | None:
        if (report := clients.routes(cursor)) is None:
            return None

        def mask_key(route: Route) -> Route:
            if not (mask := self.mask_for(route.vhost)):
                return route
            return replace(route, key=mask.apply_to_text(route.key, is_truncated=route.key.endswith("…")))

        return replace(report, routes=tuple(map(mask_key, report.routes)))

    def _tail(self, cluster: Cluster, source: TailSource) -> Tail:
        if not self.mask_for(source.vhost):
            return cluster.tail(source)
        queue = source.vhost, source.name if source.kind == "queue" else ""

        def read(tail: Tail) -> TailBatch:
            batch = tail.read()
            gaps = Counter[str]()
            matches = self.search(queue, batch.messages, source.search, gaps)
            return replace(
                batch, messages=matches, unmatched=len(batch.messages) - len(matches), search_gaps=gaps
            )

        return override(cluster.tail(replace(source, search="")), read=read)


class _MaskedBrowser(MessageBrowser):
    """Evaluates a search on masked messages, so that neither matches nor progress depend on hidden values."""

    def __init__(self, masker: Masker, cluster: Cluster) -> None:
        self._masker = masker
        self._browser = cluster.browser()
        self._original_causes = cache(partial(masker.original_causes, cluster))

    def criteria(self, history: bool) -> frozenset[str]:
        return self._browser.criteria(history)

    def bound(self, queue: SourceKey, selection: MessageSelection) -> MessageSelection:
        bound = self._browser.bound(queue, self._for_broker(queue, selection))
        return replace(bound, search=selection.search, causes=selection.causes)

    def scan(self, queue: SourceKey, selection: MessageSelection, **options: Any) -> ScanPage:
        key = (queue[0], queue[1])
        sent = self._for_broker(queue, selection)
        if sent.search == selection.search:
            page = self._browser.scan(queue, sent, **options)
            return replace(page, messages=self._masker.mask_messages(key, page.messages))
        if (narrowed := self._search_candidates(queue, sent, selection.search, **options)) is not None:
            return narrowed
        # ``count`` limits the matches. Reading only that many messages would crawl when a list is almost full.
        limit = options["count"]
        size = MAX_SEARCH_PAGE_SIZE
        while True:
            options |= {"count": size, "max_bytes": DEFAULT_PREVIEW_BYTES}
            page = self._browser.scan(queue, sent, **options)
            gaps = Counter(page.search_gaps)
            matches = self._masker.search(key, page.messages, selection.search, gaps)
            if len(matches) <= limit:
                return replace(page, messages=matches, search_gaps=gaps)
            size = [row["position"] for row in page.messages].index(matches[limit]["position"])

    def _search_candidates(
        self,
        queue: SourceKey,
        selection: MessageSelection,
        query: str,
        *,
        count: int,
        max_bytes: int,
        newest_first: bool = False,
        resume_at: int | None = None,
    ) -> ScanPage | None:
        """Return the next page of matches, or None if the broker cannot narrow this search.

        The candidates depend on the originals. A page therefore ends after a fixed number of positions, or right
        after its last match, and not where a response of the broker ends.
        """
        key = (queue[0], queue[1])
        candidates = create_candidate_filter(_parse_search(query), self._masker.mask_for(key[0]))
        # A node has no schemas, so it must be able to recognize the bodies that need one.
        if candidates is None or not all(
            map(SCHEMA_FORMATS.search, self._masker.schema_content_types(key[1]))
        ):
            return None
        deadline = clock.monotonic() + PAGE_TIME_LIMIT_S
        matches: list[Message] = []
        gaps = Counter[str]()
        searched = 0
        max_positions = MAX_PAGE_POSITIONS
        while True:
            wanted = count - len(matches)
            part = self._browser.scan_candidates(
                queue,
                remainder(selection, resume_at, newest_first),
                candidates,
                count=min(max(wanted, MIN_SEARCH_PAGE_SIZE), MAX_SEARCH_PAGE_SIZE),
                max_positions=max_positions - searched,
                newest_first=newest_first,
            )
            if part is None:
                return None
            part_gaps = Counter(part.search_gaps)
            found = self._masker.search(key, part.messages, query, part_gaps)
            if len(found) >= wanted:
                last = found[wanted - 1]["position"]
                needed = part.searched.stop - last if newest_first else last + 1 - part.searched.start
                if needed < len(part.searched):
                    max_positions = searched + needed  # Repeat this part, to count only its gaps.
                    continue
            matches += found
            gaps += part_gaps
            searched += len(part.searched)
            resume_at = part.searched.start if newest_first else part.searched.stop
            is_complete = len(matches) >= count or searched >= max_positions
            if is_complete or not part.remaining or clock.monotonic() > deadline:
                return ScanPage(
                    matches, resume_at if part.remaining else None, searched, part.remaining, gaps
                )

    def count(self, queue: SourceKey, selection: MessageSelection, limit: int | None = None) -> MessageCount:
        if (sent := self._for_broker(queue, selection)).search == selection.search:
            return self._browser.count(queue, sent, limit)
        return super().count(queue, selection, limit)

    def _for_broker(self, queue: SourceKey, selection: MessageSelection) -> MessageSelection:
        if not self._masker.mask_for(queue[0]):
            return selection
        key = queue[0], queue[1]
        self._masker.reject_filter(key, criteria_of(selection) - _MASKED_CRITERIA)
        return replace(selection, search="", causes=self._original_causes(key, selection.causes))


def _mask_client_data(mask: Mask, data: ClientData) -> ClientData:
    if not mask:
        return data
    if not data.field or mask.hides_header(data.field):
        return replace(data, value=MASK)
    return replace(data, value=mask.apply_to_text(data.value))


def _parse_search(query: str) -> MessageSearch:
    try:
        return MessageSearch.parse(query)
    except ValueError as error:
        raise RequestRejected(str(error)) from error


def _to_value(value: object) -> object:
    """Return a masked value of a table as a search sees the original, instead of in its JSON form."""
    match value:
        case {"$table": dict(table), **others} if not others:
            return {name: _to_value(item) for name, item in table.items()}
        case dict() if len(value) == 1 and value.keys() <= {"$bytes", "$decimal", "$float", "$time"}:
            return MASK if MASK in str(value) else from_json(value)
        case dict():
            return {name: _to_value(item) for name, item in value.items()}
        case list():
            return list(map(_to_value, value))
    return value


def _mask_group(mask: Mask, group: DeadLetterGroup) -> DeadLetterGroup:
    masked = replace(group, **_mask_cause(mask, asdict(group)))
    # The ID is a plain hash of the texts, with which a user could verify a guess.
    return (
        group
        if masked == group
        else replace(masked, id=salted_hmac("cause-id", group.id, algorithm="sha256").hexdigest()[:16])
    )


def _text_of(row: Message, body: DecodedBody) -> str | None:
    """Return the text to which the rules apply, or None if the body must be masked entirely."""
    # Only decoded text can be checked, so the original bytes are never passed on.
    text = body.raw or body.text
    # Without its schema, as in another queue, a body can pass for text, but has no field names for paths to match.
    content_type = str(row["properties"].get("content_type"))
    lacks_schema = not body.is_json and SCHEMA_FORMATS.search(content_type)
    return None if text is None or lacks_schema or CONTROL_CHARACTERS.search(text) else text


def _mask_message(mask: Mask, row: Message, body: DecodedBody) -> Message:
    if (text := _text_of(row, body)) is None:
        payload = MASK
        is_truncated = False
    else:
        is_complete = body.raw is not None or (is_json(text) if body.is_json else body.is_complete)
        is_truncated = not is_complete or len(text) > MAX_CHARS
        payload = mask.apply_to_body(text[:MAX_CHARS], is_truncated=is_truncated)
    masked: Message = {
        **row,
        "routing_key": mask.apply_to_text(row["routing_key"]),
        "properties": mask.apply_to_value(row["properties"]),
        "headers": mask.apply_to_value(row["headers"]),
        "payload": payload,
        "payload_encoding": "string",
        "truncated": is_truncated,
    }
    if masked == row and not is_truncated:
        return row
    masked.pop("wire_headers", None)
    if cause := row.get("cause"):
        details = cause_details(masked["headers"], masked["routing_key"])
        masked["cause"] = {**cause, **_mask_cause(mask, dict(cause)), **details}
        if masked["cause"] != cause:
            masked["group"] = ""  # See ``_mask_group``.
    return {**masked, "masked": True}


def _mask_cause(mask: Mask, cause: dict[str, Any]) -> dict[str, Any]:
    """Return the masked texts of a dead-letter cause, which does not record the header that each came from."""
    source_headers = {
        "exception": (*EXCEPTION_HEADERS, *SUMMARY_HEADERS),
        "routing_key": ("x-death", "routing-keys", "x-original-routingKey"),
        "task": ("task",),
        "shape": (),
    }
    # No rule recognizes a truncated JSON key, or base64 in which "#" has replaced the digits.
    cause = {**cause, "shape": _TRUNCATED_KEY.sub(MASK, cause.get("shape", ""))}
    return {
        name: MASK
        if any(map(mask.hides_header, headers))
        else _LONG_WORD.sub(
            lambda word: MASK if "#" in word[0] and not word[0].islower() else word[0],
            mask.apply_to_text(text, is_truncated=len(text) >= MAX_TEXT_LENGTH),
        )
        for name, headers in source_headers.items()
        if (text := cause.get(name))
    }
