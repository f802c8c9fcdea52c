"""The leader of a queue: takes batches, hands out messages, turns settlements into entries.

One object a term (a leader that lost the floor and got it back starts anew): what it knows beyond the
replicated state it has from the links, who say it again after its ``Hello``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import IntEnum
from functools import partial
from itertools import chain, islice
from typing import Any, ClassVar

from brokers.engine.core.amqp.port import Outcome
from brokers.engine.core.model import entries
from brokers.engine.core.model.consumers import ConsumerState
from brokers.engine.core.model.death import with_delivery_count
from brokers.engine.core.model.deduplication import IN_QUEUE, DeduplicationRule, keys_of
from brokers.engine.core.model.delivery import Assignment, Dispatcher
from brokers.engine.core.model.empty_check import EmptyCheck
from brokers.engine.core.model.entries import EntryMessages, Key, Run, Settled
from brokers.engine.core.model.events import Reason
from brokers.engine.core.model.intervals import IntervalSet
from brokers.engine.core.model.journal import MessageEvent, Noted, Recipient
from brokers.engine.core.model.queue_settings import DEFAULT, QueueSettings
from brokers.engine.core.model.queue_state import (
    Closed,
    Enqueued,
    OutOfOrder,
    QueueState,
    Rewritten,
    SettledRuns,
)
from brokers.engine.core.session import messages as m
from brokers.engine.core.session.expiry_and_limits import NEVER, ExpiryAndLimits
from brokers.engine.core.session.mover import Mover
from brokers.engine.core.session.recorder import Recorder, Unnoted
from brokers.engine.core.session.stream import Readers


class Confirmation:
    """Whether a queue's leader is known to lead still. ``doubts`` is ``Multi.doubts`` as of this turn.

    A node that was stopped, or cut off, does not notice that another one has come to lead, and has given out
    and settled what it thinks it has. After each doubt an entry has to be committed before anything is said of
    the queue: none is unless this node leads.
    """

    def __init__(self) -> None:
        self.doubts = 0
        self.wanted = False
        """Somebody waits for it."""
        self._confirmed = 0
        """What ``doubts`` was when the latest entry was proposed that is committed."""
        self._proposed = (0, 0)
        """The first entry since ``doubts`` is another, and what it is."""

    def begin(self, doubts: int) -> None:
        """The entry with which this node's term began was proposed when there were so many."""
        self.doubts = self._confirmed = doubts
        self._proposed = (0, doubts)

    @property
    def there(self) -> bool:
        """Whether this node is known to lead."""
        return self._confirmed == self.doubts

    @property
    def needs_entry(self) -> bool:
        """Whether an entry has to be proposed for its sake; any does."""
        return self.wanted and self._proposed[1] != self.doubts

    def proposed(self, index: int) -> None:
        """An entry was proposed."""
        if self._proposed[1] != self.doubts:
            self._proposed = (index, self.doubts)

    def applied(self, index: int) -> None:
        """An entry is committed."""
        if index >= self._proposed[0]:
            self._confirmed = self._proposed[1]
            self.wanted = False


WATERMARK_STEPS = 16, 65_536
"""How far ahead of the cursor the watermark is set, at least and at most: one entry for that many messages."""
WATERMARK_TIME = 200
"""Milliseconds that they should last. All of them count as delivered once when this leader is gone."""
READ_AHEAD = 1 << 20
"""Bytes that one turn hands out; what the last entry has of messages may come on top."""
RUNS_AT_ONCE = 1024
"""How many runs of messages one turn hands out: in a priority queue each message may be one."""
RETURNS_AT_ONCE = 4096
"""Messages that one turn takes back from consumers."""
RUNS_AN_ENTRY = 1024
"""Runs of messages that one entry settles at most."""
LONG = 16
"""Runs from which on a message has to wait for its turn."""
ACK_PERIOD = 10
"""Entries that only tell of acknowledgements are made when the time (ms) is a multiple of this. Nobody waits for
them, and messages that are taken one at a time would else cost a round of consensus each. Those of a node's queues
are made together, and share what a round costs."""
CLOSE_GRACE_MS = 3000
"""How long an ``if-empty`` delete waits for outgoing messages to leave the queue before it is refused."""
PREPARED_FOR_MS = 5000
"""How long a ``Close`` is valid after its ``Prepare``. Must stay below ``lease.MAX_EFFECT_DELAY_S``."""
NO_NODE = 0

ACK, REQUEUE, REJECT, UNSENT = Outcome


class Return(IntEnum):
    """Why messages come back to the queue."""

    UNSENT = 0
    """Their client has not seen them: this is no redelivery."""
    LOST = 1
    """Their client's node is out of reach. They are redelivered, but nobody has failed on them: a link that breaks
    now and then must not use up the deliveries of a message that somebody works on."""
    FAILED = 2
    """Their client gave them back, or left while it had them. That counts against the delivery limit."""


def _parts(runs: Iterable[Run]) -> Iterator[Run]:
    """The runs, cut so that a turn has time for each."""
    for first, end in runs:
        for start in range(first, end, RETURNS_AT_ONCE):
            yield start, min(start + RETURNS_AT_ONCE, end)


_NAME_RUNS = {m.Settle, m.Attach, m.Held}


def _runs_of(message: Any) -> list[Run]:
    runs: list[Run] = message.outstanding if type(message) is m.Attach else message.runs
    return runs


Ask = m.Ask | m.Close | m.Prepare
Request = m.Get | Ask
"""What a link waits to be answered."""


def merge(ranges: Iterable[Run]) -> list[Run]:
    """Runs sorted, with those that touch joined."""
    merged: list[Run] = []
    for first, end in sorted(ranges):
        if merged and first <= merged[-1][1]:
            if end > merged[-1][1]:
                merged[-1] = (merged[-1][0], end)
        else:
            merged.append((first, end))
    return merged


class QueueLeader:
    """``receive`` what links send, ``applied`` what was committed; then take ``out`` and ``proposals``.

    ``read(index)`` gives the publish entry at a log index; ``now`` is the time in milliseconds;
    ``again``: how often the same node has led in the same term before; all that was proposed then is applied.
    ``unnoted``: what no journal holds yet; None: this queue keeps no journal.
    """

    def __init__(
        self,
        group: int,
        term: int,
        state: QueueState,
        nodes: Iterable[int],
        read: Callable[[int], EntryMessages],
        settings: QueueSettings = DEFAULT,
        now: int = 0,
        *,
        again: int = 0,
        unnoted: Unnoted | None = None,
    ) -> None:
        self.group = group
        self.term = term
        self.state = state
        self.dispatcher = Dispatcher(state)
        if again:
            self.dispatcher.fence_off()
        self.recorder = Recorder(state, unnoted)
        self.limits = ExpiryAndLimits(state, self.dispatcher, read, self.recorder.note)
        self.limits.take_over(now)
        self.limits.configure(settings)
        self.readers = Readers(state, read, self.limits)
        self.mover = Mover(state, read)
        self.confirmation = Confirmation()
        self._joined = 0
        self.out: list[tuple[int, m.Message]] = []
        """Messages for nodes, in order."""
        self.deserted = False
        """The last consumer left (an auto-delete queue is then deleted)."""
        self.closed = bool(state.closed)
        """The queue is to be deleted and takes nothing more; who waits for an answer has it when it is gone."""
        self.to_delete = state.closed
        """Why the queue is to be deleted now; whoever sees to that empties it."""
        self._close: Reason | None = None
        self._close_deadline = NEVER
        self.delivered = 0
        self.acked = 0
        self.redelivered = 0
        self.deduplicating: Callable[[], Mapping[str, DeduplicationRule]] = dict
        """By exchange of the queue's vhost, what those that drop repeated messages go by."""
        self._read = read
        self._awaited = set(nodes)
        """Nodes that may hold messages of an earlier leader and haven't said ``Resumed`` yet."""
        self._accepted = dict(state.origins)
        self._origin_nodes: dict[int, int] = {}
        self._to_settle: dict[Settled, list[Run]] = {}
        self._acks_due = 0
        self._backlog: deque[Callable[[], None]] = deque()
        """What links have said, or what has become of them, since something that is more work than a turn has time
        for."""
        self._let_go: deque[tuple[MessageEvent, Recipient | None, Return, Iterator[Run]]] = deque()
        """Messages that consumers have given back, or left behind, and that nobody else gets yet."""
        self._purges: deque[tuple[int, int, int, int]] = deque()
        """Who has asked for a purge, by which request, below which position, and how many messages are gone."""
        self._to_return: list[Run] = []
        self._to_admit: list[tuple[int, m.Message]] = []
        """What consumers that join are told."""
        self._to_answer: list[tuple[int, m.Message]] = []
        """Said when the settlements of this turn are committed."""
        self._late: list[tuple[int, Request]] = []
        """Requests that came after publishes not committed yet: their answers have to know of these."""
        self._batches: deque[bytes] = deque()
        self._keys: deque[list[Key]] = deque()
        """Those of each batch that must not repeat."""
        self._publishing: deque[int] = deque()
        """Of each batch that is taken and not applied, those of ``_batches`` included, how many messages it has."""
        self._coming = 0
        """How many messages these are."""
        self._on_commit: dict[int, list[tuple[int, m.Message]]] = {}
        self._last_index = 0
        self._ahead = 0
        """How many of this turn's entries come before those that publish."""
        self._watermark_asked = state.watermark
        self._watermark_step = WATERMARK_STEPS[0]
        self._watermark_time = now
        self._gets: list[tuple[int, m.Get]] = []
        self._asks: list[tuple[int, Ask]] = []
        self._prepared: dict[tuple[int, int], tuple[int, int]] = {}
        """The queue's end position and the time (ms) of each ``Prepare``, by node and request number."""
        self._absent: set[int] = set()
        """Unreachable nodes that had consumers. An auto-delete queue waits until they return or are lost."""
        self.unheard: set[int] = set()
        """Unreachable nodes that may have consumers of an earlier leader. The queue does not expire meanwhile."""
        self._published: dict[int, int] = {}
        self._hellos = (
            again << 32
        )  # an answer to a hello from before in this term must not pass for one of now
        self._deaf: dict[int, int] = {}
        """Nodes that have not answered their last hello yet, and its number: what they say is for another."""
        self._unconfirmed: dict[int, dict[tuple[int, int], bool]] = {}
        """By node: who was attached when it was greeted again, and has not been attached again since; whether
        it was a consumer or a mere holder."""
        for node in self._awaited:
            self.greet(node)

    # -- links ----------------------------------------------------------------------------------------

    def receive(self, node: int, message: m.Message) -> None:
        """A link's message from ``node``."""
        # Once one message is put off, all are: a link counts on being heard in its order.
        if self._backlog or (type(message) in _NAME_RUNS and len(_runs_of(message)) > LONG):
            self._backlog.append(partial(self._hear, node, message))
        else:
            self._hear(node, message)

    def _work_off(self) -> bool:
        """Do what has been put off; whether there is more than fits in one turn."""
        while self._backlog:
            self._backlog.popleft()()
            if self.dispatcher.over():
                break
        return bool(self._backlog)

    def _in_order(self, do: Callable[[int], None], node: int) -> None:
        """Do it after all that ``node`` has said."""
        if self._backlog:
            self._backlog.append(partial(do, node))
        else:
            do(node)

    def _hear(self, node: int, message: m.Message) -> None:
        if self.closed:
            return
        if node in self._deaf and not self._hears(node, message):
            return
        self.handlers[type(message)](self, node, message)

    def _hears(self, node: int, message: m.Message) -> bool:
        return isinstance(message, m.Resuming) and message.number == self._deaf[node]

    def greet(self, node: int) -> None:
        """``node`` came (back) into reach, or has to say again what is open."""
        self._in_order(self._greet, node)

    def _greet(self, node: int) -> None:
        self._hellos += 1
        self._deaf[node] = self._hellos
        self._forget_session(node)
        self.readers.remove_node(node)
        former = self._unconfirmed.setdefault(node, {})
        for key, consumer in self.dispatcher.attached.items():
            if key[0] == node:
                former.setdefault(key, not consumer.holder)
        for key in former:
            self.dispatcher.stop(key)
        if any(former.values()):
            self._awaited.add(node)  # Otherwise, another consumer would take over from a single active one.
        self.out.append((node, m.Hello(self.group, self.term, self._hellos)))

    def _forget_session(self, node: int) -> None:
        """Drop the requests of ``node`` and all answers that are due to it.

        Serials and request numbers are unique only within one process. An answer that was meant for a node's
        previous process must not reach the current one, which would take it for the answer to its own request.
        A link that is still waiting repeats its request after the next ``Hello``.
        """

        def is_for_others(entry: tuple[Any, ...]) -> bool:
            return bool(entry[0] != node)

        self._drop_requests(lambda n, request: n == node)
        self._to_admit = list(filter(is_for_others, self._to_admit))
        self._to_answer = list(filter(is_for_others, self._to_answer))
        self._purges = deque(purge for purge in self._purges if is_for_others(purge) or purge[3])
        for position, (owner, _, end, count) in enumerate(list(self._purges)):
            if (
                owner == node
            ):  # A purge that has begun must finish, because its bytes are already accounted for.
                self._purges[position] = (NO_NODE, 0, end, count)
        for index, answers in self._on_commit.items():
            self._on_commit[index] = list(filter(is_for_others, answers))
        self._prepared = {key: value for key, value in self._prepared.items() if is_for_others(key)}
        self._origin_nodes = {origin: owner for origin, owner in self._origin_nodes.items() if owner != node}
        self._published.pop(node, None)

    def node_down(self, node: int) -> None:
        """Requeue the messages that the consumers of an unreachable node hold."""
        self._in_order(self._miss, node)

    def _miss(self, node: int) -> None:
        self.give_up(node)
        former = self._unconfirmed.pop(node, {})
        keys = [key for key in self.dispatcher.attached if key[0] == node]
        had_readers = self.readers.remove_node(node)
        if (
            had_readers
            or any(former.values())
            or any(not self.dispatcher.attached[key].holder for key in keys)
        ):
            self._absent.add(node)
        for key in keys:
            self._leave(key, Return.LOST)
        self._forget_session(node)

    def node_lost(self, node: int) -> None:
        """Stop waiting for the consumers of an unreachable node to return."""
        self._in_order(self._end_absence, node)

    def _end_absence(self, node: int) -> None:
        self.unheard.discard(node)
        if node in self._absent:
            self._absent.remove(node)
            self._check_deserted()

    @property
    def awaited(self) -> frozenset[int]:
        """Nodes whose consumers' messages are not known yet; nothing is handed out before that."""
        return frozenset(self._awaited)

    def give_up(self, node: int) -> None:
        """``node`` does not say what its consumers hold: others may get it, marked as redelivered."""
        if node in self._awaited:
            self._awaited.remove(node)
            self.unheard.add(node)

    def _drop_requests(self, unwanted: Callable[[int, Request], bool]) -> None:
        """Forget requests that nobody waits for any more, wherever they wait."""

        def wanted(entry: tuple[int, m.Message]) -> bool:
            node, message = entry
            return not (isinstance(message, Request) and unwanted(node, message))

        self._gets = list(filter(wanted, self._gets))
        self._asks = list(filter(wanted, self._asks))
        self._late = list(filter(wanted, self._late))
        for index, answers in self._on_commit.items():
            self._on_commit[index] = list(filter(wanted, answers))

    def take_proposals(self, stamp: int) -> list[tuple[bytes, list[tuple[int, m.Message]]]]:
        """Payloads to propose, in order, each with what is to be said when it is committed.

        ``stamp`` is the time in milliseconds, to be kept with the messages. The caller proposes each
        and calls ``proposed``; when one is refused, this leader is over.
        """
        limits = self.limits
        publishes = [self._entry(stamp) for _ in range(len(self._batches))]
        ended: list[bytes] = []
        if self._to_return:
            limit = limits.settings.delivery_limit
            ended.append(entries.encode_return(merge(self._to_return), limit, stamp))
            self._to_return = []
        ended += limits.payloads(stamp)
        others = list(self.mover.payloads()) if self.mover.moving else []
        cursor = self.dispatcher.cursor
        # Nothing is handed out beyond the watermark before that is committed. So a later leader knows what may have
        # been delivered, and marks it as redelivered unless somebody holds it still.
        low = self._watermark_asked - cursor < self._watermark_step // 2
        if low and (self._gets or self.dispatcher.wants()):
            self._watermark_asked = cursor + self._next_step(stamp)
            others.append(entries.encode_watermark(self._watermark_asked))
        if self._close is not None:
            others.append(entries.encode_close(self._close))
            self._close = None
        if self.confirmation.needs_entry and not (publishes or ended or others):
            # Any entry shows that this node leads still; this one changes nothing.
            others.append(entries.encode_watermark(self._watermark_asked))
        for outcome, ranges in limits.doomed:
            self._to_settle.setdefault(outcome, []).extend(ranges)
        limits.doomed.clear()
        # A key may be published again as soon as its message is settled, so that has to come first.
        repeats = bool(publishes) and limits.settings.deduplication is not None
        if repeats or self._settlements_are_due(stamp, along=bool(publishes or ended or others)):
            ended[:0] = self._settlements()
        first = ended if repeats else []
        self._ahead = len(first)
        payloads = [*ended, *publishes, *others] if first else [*publishes, *ended, *others]
        proposals: list[tuple[bytes, list[tuple[int, m.Message]]]] = [(payload, []) for payload in payloads]
        if not self._to_settle:
            self._answer_settled(proposals)
            # Last, so that what it tells of is committed when it is.
            journal = self.recorder.take(stamp, along=bool(proposals))
            if journal is not None:
                proposals.append((journal, []))
        if self._late and self._coming:
            # A client that publishes and then asks must find its own messages: it waits for their entries.
            waiting = proposals[-1][1] if proposals else self._on_commit.setdefault(self._last_index, [])
            waiting.extend(self._late)
            self._late = []
        return proposals

    def _next_step(self, now: int) -> int:
        """How far the watermark is to go this time: as the last step has lasted."""
        least, most = WATERMARK_STEPS
        lasted = max(WATERMARK_TIME // 4, now - self._watermark_time)
        self._watermark_time = now
        self._watermark_step = max(least, min(most, self._watermark_step * WATERMARK_TIME // lasted))
        return max(self._watermark_step, min(most, self.dispatcher.consumers.appetite))

    def _settlements_are_due(self, now: int, *, along: bool) -> bool:
        """Whether to propose what was settled; ``along`` with something else.

        By themselves not while another entry is on its way: then they go with all that has come by then.
        """
        if not self._to_settle:
            return False
        if not self._acks_due:
            self._acks_due = now - now % ACK_PERIOD + ACK_PERIOD
        if self._last_index > self.state.applied and not along:
            return False
        return now >= self._acks_due or self._to_settle.keys() != {Settled.ACK}

    def _settlements(self) -> list[bytes]:
        """The entries for what was settled."""
        unready = self.dispatcher.unready
        payloads: list[bytes] = []
        for outcome, ranges in self._to_settle.items():
            merged = merge(ranges)
            for at in range(0, len(merged), RUNS_AN_ENTRY):
                part = merged[at : at + RUNS_AN_ENTRY]
                payloads.append(
                    entries.encode_settle(outcome, part, -1 if unready is None else unready.settle(part))
                )
        self._to_settle.clear()
        self._acks_due = 0
        return payloads

    def _answer_settled(self, proposals: list[tuple[bytes, list[tuple[int, m.Message]]]]) -> None:
        """Have what settlements are answered with said when all of them are committed."""
        if proposals:
            proposals[-1][1].extend(self._to_answer)
        elif self._last_index > self.state.applied and self._to_answer:
            self._on_commit.setdefault(self._last_index, []).extend(self._to_answer)
        else:
            self.out.extend(self._to_answer)
        self._to_answer = []

    def _entry(self, stamp: int) -> bytes:
        """The entry for the next batch."""
        taken = self.limits.admit(self._batches[0])
        return entries.encode_publish(stamp, self._batches.popleft(), taken, self._keys.popleft())

    def _keys_of(self, batch: bytes) -> list[Key]:
        """Those of a batch that must not repeat. They are found as it comes, for a turn may bring many."""
        rule, exchanges = self.limits.settings.deduplication, self.deduplicating()
        if rule is None and not exchanges:
            return []
        if rule is not None and rule.scope == IN_QUEUE and rule.size:
            # The limit is one of what is ready.
            rule = rule._replace(size=rule.size + len(self.dispatcher.held))
        return keys_of(EntryMessages(batch), rule, exchanges)

    def proposed(self, index: int, answers: list[tuple[int, m.Message]]) -> None:
        """The entry at ``index`` was proposed; ``answers`` are due when it is committed."""
        self._last_index = index
        self.confirmation.proposed(index)
        if self._ahead:
            self._ahead -= 1
        else:
            self.limits.proposed(index)
        if answers:
            self._on_commit[index] = answers

    def take(self, batch: bytes) -> bool:
        """Take a batch of an origin that is no node's link (a restore); whether it has been taken by now.

        It has to be the origin's next: else it is left for later. Nobody is told when it is committed:
        ``QueueState.origins`` says so.
        """
        origin, serial, _ = entries.batch_identity(batch)
        accepted = self._accepted.get(origin, 0)
        if serial == accepted + 1 and not self.closed:
            self._accept(batch)
        return serial <= self._accepted.get(origin, 0)

    def _accept(self, batch: bytes) -> None:
        origin, serial, count = entries.batch_identity(batch)
        self._accepted[origin] = serial
        self._batches.append(batch)
        self._keys.append(self._keys_of(batch))
        self._publishing.append(count)
        self._coming += count

    def _publish(self, node: int, message: m.Publish) -> None:
        origin, serial, _ = entries.batch_identity(message.batch)
        self._origin_nodes[origin] = node
        accepted = self._accepted.get(origin, 0)
        # A link sends again what it has no answer for, to whoever leads by then. Batches are numbered so that each
        # is taken once; of one that was taken and is not applied yet, its link hears when it is.
        if serial == accepted + 1:
            self._accept(message.batch + message.rest)
        elif serial <= self.state.origins.get(origin, 0):
            for refused, taken in self.state.refusals.get(origin, {}).items():
                if refused >= serial:
                    self.out.append((node, m.BatchCut(self.group, refused, taken)))
            self.out.append((node, m.Published(self.group, self.state.origins[origin])))
        elif origin not in self._accepted:
            self.out.append((node, m.Forgotten(self.group, origin)))

    def _settle(self, node: int, message: m.Settle) -> None:
        key = (node, message.consumer)
        consumer = self.dispatcher.attached.get(key)
        before = len(consumer.unsettled) if consumer is not None else 0
        named = sum(end - first for first, end in message.runs)
        recipient = None if consumer is None else consumer.recipient
        if message.outcome in (REQUEUE, UNSENT):
            if consumer is not None:
                why = Return.FAILED if message.outcome == REQUEUE else Return.UNSENT
                returned = [found for run in message.runs for found in consumer.unsettled.remove(*run)]
                self._let_go.append((MessageEvent.RETURNED, recipient, why, _parts(returned)))
        else:
            # What is tried again anyway, whoever has it by now tries already.
            retried = message.outcome == REJECT and self.limits.settings.retry_attempts
            taken = self.dispatcher.settle(key, message.runs, late=not retried)
            if consumer is None or not consumer.no_ack:  # else its delivery says it all
                self.recorder.note(
                    MessageEvent.ACKED if message.outcome == ACK else MessageEvent.REJECTED, recipient, taken
                )
                self.acked += sum(end - first for first, end in taken)
            if taken and message.outcome == ACK:
                self._to_settle.setdefault(Settled.ACK, []).extend(taken)
            elif taken:
                self.limits.rejected(taken)
        if consumer is not None:
            if not consumer.windowed:
                self.dispatcher.grant(consumer, named)
            if consumer.strays:
                consumer.strays = max(0, consumer.strays - (named - (before - len(consumer.unsettled))))
            if consumer.holder and not consumer.unsettled:
                self.dispatcher.detach(key)
        self._to_answer.append((node, m.SettledTo(self.group, message.number)))

    def _attach(self, node: int, message: m.Attach) -> None:
        key = (node, message.consumer)
        was_attached = self._unconfirmed.get(node, {}).pop(key, None) is not None
        order = message.order
        is_resuming = message.resumed and not message.holder
        # A consumer that was away while others were served goes to the end of the line, so that it does not
        # displace a single active consumer.
        is_returning = is_resuming and not was_attached and self.dispatcher.consumers.has_served
        is_revoked = is_resuming and not self._revalidate(message.exclusive, order)
        in_use = not message.resumed and self._in_exclusive_use(message.exclusive)
        if not order or is_returning:
            self._joined += 1
            order = self.term << 32 | self._joined  # behind all who came under earlier leaders
        if not in_use:
            consumer = ConsumerState(
                (node, message.consumer),
                message.credit,
                no_ack=message.no_ack,
                exclusive=message.exclusive,
                priority=message.priority,
                windowed=message.windowed,
                holder=message.holder or is_revoked,
                order=order,
                who=message.who,
            )
            self.recorder.note(
                MessageEvent.HELD, consumer.recipient, self.dispatcher.attach(consumer, message.outstanding)
            )
            self.deserted = False
        if not message.resumed:
            self._to_admit.append((node, m.Attached(self.group, message.consumer, in_use, order)))
        elif is_revoked or is_returning:
            self.out.append((node, m.Attached(self.group, message.consumer, is_revoked, order)))

    def _revalidate(self, exclusive: bool, order: int) -> bool:
        """Return whether a consumer that was admitted earlier may stay, and revoke those that conflict with it.

        Of two conflicting grants the later one stands, because it was made when the earlier one had been given up.
        A consumer that has not yet been told of its admission has no grant.
        """
        if not self._in_exclusive_use(exclusive):
            return True
        rivals = {other.key: other for other in self.dispatcher.consumers if exclusive or other.exclusive}
        unadmitted = {(node, told.consumer) for node, told in self._to_admit if isinstance(told, m.Attached)}
        if any(other.order > order for key, other in rivals.items() if key not in unadmitted):
            return False
        self._to_admit = [
            (node, told)
            for node, told in self._to_admit
            if (node, getattr(told, "consumer", 0)) not in rivals
        ]
        for (node, number), other in rivals.items():
            self.dispatcher.stop(other.key)
            if not other.unsettled:
                self.dispatcher.detach(other.key)
            self.out.append((node, m.Attached(self.group, number, True, other.order)))
        return True

    def _held(self, node: int, message: m.Held) -> None:
        consumer = self.dispatcher.attached.get((node, message.consumer))
        if consumer is not None:
            self.recorder.note(
                MessageEvent.HELD, consumer.recipient, self.dispatcher.hold(consumer, message.runs)
            )

    def _follow(self, node: int, message: m.Follow) -> None:
        position = self.readers.add((node, message.consumer), message)
        self.deserted = False
        self._to_admit.append((node, m.Following(self.group, message.consumer, position)))

    def _in_exclusive_use(self, exclusive: bool) -> bool:
        consumers = self.dispatcher.consumers
        return consumers.exclusive > 0 or (exclusive and len(consumers) > 0)

    def _detach(self, node: int, message: m.Detach) -> None:
        key = (node, message.consumer)
        if self.readers.remove(key):
            self._check_deserted()
            return
        if message.release:
            self._drop_requests(
                lambda n, request: isinstance(request, m.Get) and key == (n, request.consumer)
            )
            self._leave(key)
            return
        consumer = self.dispatcher.attached.get(key)
        if consumer is not None and consumer.no_ack:
            self._leave(key)
        elif consumer is not None:
            self.dispatcher.stop(key)
            if not consumer.unsettled:
                self.dispatcher.detach(key)
            self._check_deserted()

    def _leave(self, key: tuple[int, int], why: Return | None = None) -> None:
        """A consumer is gone, and lets go of what it holds.

        Without acknowledgements its client has seen nothing of that, unless the node is gone too: that settles
        whatever it sends.
        """
        consumer = self.dispatcher.leave(key)
        if consumer is None:
            return
        if why is None:
            why = Return.UNSENT if consumer.no_ack else Return.FAILED
        self._abandon(consumer, why, consumer.unsettled, consumer.former)
        if not consumer.holder:
            self._check_deserted()

    def _abandon(self, consumer: ConsumerState, why: Return, *held: IntervalSet) -> None:
        runs = chain.from_iterable(one.runs() for one in held)
        self._let_go.append((MessageEvent.ABANDONED, consumer.recipient, why, _parts(runs)))

    def _take_back(self) -> bool:
        """Give others what consumers have let go of; True when there is more than fits in one turn."""
        room = RETURNS_AT_ONCE
        while self._let_go and room > 0:
            event, recipient, why, runs = self._let_go[0]
            run = next(runs, None)
            if run is None:
                self._let_go.popleft()
                continue
            first, end = run
            room -= end - first
            park = self.limits.parks_returns and why is Return.FAILED
            back = self.dispatcher.release([(first, end)], park, seen=why is not Return.UNSENT)
            self.recorder.note(event, recipient, back)
            self.limits.crowded = True
            if why is Return.FAILED:
                self._to_return += back
            if park:
                self.limits.parked(sum(end - first for first, end in back))
        return bool(self._let_go)

    def _check_deserted(self) -> None:
        if not self.consumers and not self._absent:
            self.deserted = True

    @property
    def consumers(self) -> int:
        """How many consumers there are, mere holders left out."""
        return len(self.readers) + len(self.dispatcher.consumers)

    def _credit(self, node: int, message: m.Credit) -> None:
        if (node, message.consumer) in self.readers:
            self.readers.credit((node, message.consumer), message.amount, message.size)
            return
        consumer = self.dispatcher.attached.get((node, message.consumer))
        if consumer is not None:
            self.dispatcher.grant(consumer, message.amount, message.size)

    def _limit(self, node: int, message: m.Limit) -> None:
        if (node, message.consumer) in self.readers:
            self.readers.limit((node, message.consumer), message.prefetch)
            return
        consumer = self.dispatcher.attached.get((node, message.consumer))
        if consumer is None or consumer.holder:
            return
        held = 0 if message.windowed else len(consumer.unsettled) + consumer.strays
        consumer.windowed = message.windowed
        self.dispatcher.grant(consumer, message.prefetch - held - consumer.credit)

    def _get(self, node: int, message: m.Get) -> None:
        self.limits.used()
        key = (node, message.consumer)
        if self._unconfirmed.get(node, {}).pop(key, None) is not None:
            self._leave(key, Return.UNSENT)  # it was answered, and the answer lost on its way
        if self._coming and (not self.dispatcher.ready or self._minds_arrivals()):
            self._late.append((node, message))
        else:
            self._gets.append((node, message))

    def _ask(self, node: int, message: Ask) -> None:
        self.limits.used()
        if self._coming:
            self._late.append((node, message))
        else:
            self._asks.append((node, message))

    def _withdraw(self, node: int, message: m.Withdraw) -> None:
        self._prepared.pop((node, message.request), None)
        self._drop_requests(
            lambda n, ask: n == node and isinstance(ask, Ask) and ask.request == message.request
        )

    def _serve_prepare(self, node: int, message: m.Prepare, now: int) -> None:
        end = min(message.end, self.state.next_position)
        self._prepared[node, message.request] = end, now
        self.out.append((node, m.Prepared(self.group, message.request, end)))

    def close(self, reason: Reason) -> None:
        """Take nothing more from now on: the queue is to be deleted.

        That is an entry of its log, so that no later leader takes messages that would go with the queue, and each
        sees to it that the queue is deleted.
        """
        if not self.closed:
            self.closed = True
            self._close = reason

    def _count_outgoing(self) -> int:
        """Count the messages that RabbitMQ would already have removed, but that a deletion would still lose.

        These are dead letters that their target queues have not committed, and deliveries to no-ack consumers
        that have not been written to the client's socket.
        """
        dispatcher = self.dispatcher
        count = len(self.state.dying)
        if self.limits.settings.dead_letter_exchange is not None:
            count += len(dispatcher.settling)  # includes messages whose DEAD entry is not committed yet
        return count + sum(len(c.unsettled) for c in dispatcher.attached.values() if c.no_ack)

    def _serve_close(self, node: int, message: m.Close, now: int, deadline: int) -> None:
        # Nodes of an older version send no ``Prepare``.
        _, prepared_at = self._prepared.get((node, message.request), (0, now))
        if now - prepared_at > PREPARED_FOR_MS:
            self._serve_prepare(node, m.Prepare(self.group, message.request), now)
            return
        ready = self.dispatcher.ready
        if message.if_empty:
            # Uncommitted publishes will be confirmed, and parked messages (requeued, or waiting for a retry)
            # will be ready again.
            ready += self._coming + len(self.dispatcher.parked)
            if message.if_empty == EmptyCheck.ALL:
                ready += len(self.dispatcher.held)
            if not ready and (ready := self._count_outgoing()) and now < deadline:
                self._close_deadline = deadline
                self._asks.append((node, message))
                return
        self._prepared.pop((node, message.request), None)
        answer = m.Answer(self.group, message.request, ready, self.consumers)
        if (message.if_empty and ready) or (message.if_unused and self.consumers):
            self.out.append((node, answer))
            return
        self.close(Reason.DELETED)
        self._acks_due = 1  # or the queue would be gone before they are committed, and the answer with it
        self._to_answer.append((node, answer))

    def _minds_arrivals(self) -> bool:
        """Whether what comes in may change which message is the next, or not stay."""
        state = self.state
        return self.limits.settings.bounded or state.priorities is not None or bool(state.keys)

    def _admit(self, answers: list[tuple[int, m.Message]]) -> None:
        """What was held back until now: answers go out, requests are served in this turn."""
        for node, message in answers:
            if isinstance(message, m.Get):
                self._gets.append((node, message))
            elif isinstance(message, Ask):
                self._asks.append((node, message))
            else:
                self.out.append((node, message))

    def _serve_ask(self, node: int, message: m.Ask) -> None:
        if not message.purge:
            answer = m.Answer(self.group, message.request, self.dispatcher.ready, self.consumers)
            self.out.append((node, answer))
            return
        end, _ = self._prepared.pop((node, message.request), (self.state.next_position, 0))
        self._purges.append((node, message.request, end, 0))

    def _purge_on(self) -> bool:
        """Take out what is to be purged; True when there is more than fits in one turn."""
        while self._purges:
            node, request, end, count = self._purges.popleft()
            dispatcher = self.dispatcher
            dropped: list[Run] = []
            while (run := dispatcher.drop_next(end)) is not None:
                if dispatcher.unready is not None and not dropped and not count:
                    dispatcher.unready.put_rest(run[0], dispatcher.ready_bytes_below(end))
                dropped.append(run)
                if len(dropped) >= RUNS_AN_ENTRY or dispatcher.over():
                    break
            if dropped:
                self._to_settle.setdefault(Settled.PURGE, []).extend(dropped)
                self.recorder.note(MessageEvent.PURGED, None, dropped)
                count += sum(stop - first for first, stop in dropped)
            if run is not None:
                self._purges.appendleft((node, request, end, count))
                return True
            if node != NO_NODE:
                self._to_answer.append((node, m.Answer(self.group, request, count, self.consumers)))
        return False

    def _resuming(self, node: int, message: m.Resuming) -> None:
        self._deaf.pop(node, None)

    def _resumed(self, node: int, message: m.Resumed) -> None:
        if message.term == self.term:
            self._awaited.discard(node)
            former = self._unconfirmed.pop(node, {})
            for key in former:
                self._leave(key)
            for key, consumer in self.dispatcher.attached.items():
                if key[0] == node and consumer.former:
                    self._abandon(
                        consumer, Return.UNSENT if consumer.no_ack else Return.LOST, consumer.former
                    )
                    consumer.former = IntervalSet()
            if any(former.values()):
                self._check_deserted()
            self._end_absence(node)

    handlers: ClassVar[dict[type[m.Message], Callable[..., None]]] = {
        m.Publish: _publish,
        m.Settle: _settle,
        m.Attach: _attach,
        m.Held: _held,
        m.Follow: _follow,
        m.Detach: _detach,
        m.Credit: _credit,
        m.Limit: _limit,
        m.Get: _get,
        m.Ask: _ask,
        m.Close: _ask,
        m.Prepare: _ask,
        m.Withdraw: _withdraw,
        m.Resuming: _resuming,
        m.Resumed: _resumed,
    }

    # -- the log --------------------------------------------------------------------------------------

    def applied(self, index: int, result: object) -> None:
        """The entry at ``index`` was applied to the state with ``result`` (see ``QueueState.apply``)."""
        self.confirmation.applied(index)
        if isinstance(result, Enqueued | OutOfOrder):
            self._coming -= self._publishing.popleft()
        if isinstance(result, Enqueued):
            node = self._origin_nodes.get(result.origin)
            if node is not None:
                self._published[node] = result.serial
                if result.refused:
                    self.out.append((node, m.BatchCut(self.group, result.serial, result.size)))
            self._note_repeated(result)
        elif isinstance(result, SettledRuns):
            self.dispatcher.committed(result.runs, result.bodies)
        elif isinstance(result, Noted):
            self.recorder.applied()
        elif isinstance(result, Rewritten):
            self.mover.applied(result)
        elif isinstance(result, Closed):
            self.to_delete = result.reason
        elif isinstance(result, OutOfOrder):
            self._forget(result.origin)
        self.limits.applied(index, result)
        answers = self._on_commit.pop(index, None)
        if answers is not None:
            self._admit(answers)

    def _forget(self, origin: int) -> None:
        """The state has forgotten an origin that was silent for long, and took no batch of it (any more)."""
        self._accepted.pop(origin, None)
        node = self._origin_nodes.pop(origin, None)
        if node is None:
            return
        serial = self._published.pop(node, None)
        if serial is not None:  # what was taken before must be known before the rest is numbered anew
            self.out.append((node, m.Published(self.group, serial)))
        self.out.append((node, m.Forgotten(self.group, origin)))

    def _note_repeated(self, published: Enqueued) -> None:
        """What a queue that drops repeated messages has let go of as it came."""
        state = self.state
        if not state.keys:
            return
        first, end = published.base, published.base + published.size
        for low, high in (*state.settled.gaps(first, end), (end, end)):
            if first < low:
                self.recorder.note_run(MessageEvent.REPEATED, None, first, low)
            first = high

    @property
    def due(self) -> int:
        """When there is something to do again without anything happening (ms)."""
        journal = self.recorder.due
        acks = self._acks_due if self._to_settle else NEVER
        return min(self.limits.due, self._close_deadline, acks, NEVER if journal is None else journal)

    def confirmed(self, doubts: int) -> bool:
        """Whether this node is known to lead, and may say what is in the queue. If not, it will be, or another."""
        self.confirmation.doubts = doubts
        self.confirmation.wanted |= not self.confirmation.there
        return self.confirmation.there

    def _has_to_say(self) -> bool:
        """Whether somebody is to hear something of the queue, or get something out of it."""
        dispatcher = self.dispatcher
        waiting = self._gets or self._asks or self.readers or self.limits.letters
        return bool(waiting) or (dispatcher.ready > 0 and dispatcher.wants())

    def pump(self, now: int = 0, doubts: int = 0) -> bool:
        """Say what was published and hand out what can be; True when there is more than fits in one turn.

        ``now`` is the time in milliseconds, for ``doubts`` see ``Multi.doubts``.
        """
        self.confirmation.doubts = doubts
        deadline, self._close_deadline = min(self._close_deadline, now + CLOSE_GRACE_MS), NEVER
        if self._published:
            for node, serial in self._published.items():
                self.out.append((node, m.Published(self.group, serial)))
            self._published.clear()
        if self._late and not self._coming:
            late, self._late = self._late, []
            self._admit(list(late))
        # An awaited node may have an exclusive consumer, which takes precedence over those that join now.
        if self._to_admit and not self._awaited and self.confirmed(doubts):
            self.out += self._to_admit
            self._to_admit = []
        if self._work_off():
            return True
        if self._awaited:
            return False
        if self._take_back() or self._purge_on():
            return True
        dispatcher = self.dispatcher
        self.limits.begin(now)
        if self._has_to_say() and not self.confirmed(doubts):
            return False
        holds = self.limits.holds
        more = not holds and dispatcher.wants() and self._hand_out()
        done = not more and not holds and not (dispatcher.wants() and dispatcher.blocked_by_watermark())
        more |= self.limits.end(done, self.consumers + len(self._absent) + len(self.unheard))
        if self.limits.outlived:
            self.close(Reason.EXPIRED)
        if self._gets and not holds:
            self._serve_gets()
        if self.readers:
            more |= self._pump_readers()
        asks, self._asks = self._asks, []
        for node, ask in asks:
            if self.closed:
                break
            if isinstance(ask, m.Close):
                self._serve_close(node, ask, now, deadline)
            elif isinstance(ask, m.Prepare):
                self._serve_prepare(node, ask, now)
            else:
                self._serve_ask(node, ask)
        return self._purge_on() or more or bool(dispatcher.expired)

    def _pump_readers(self) -> bool:
        before = self.readers.delivered
        out, more = self.readers.pump(self.dispatcher.consumers.reaches, self.dispatcher.over)
        self.delivered += self.readers.delivered - before
        self.out += [(node, message._replace(group=self.group)) for node, message in out]
        return more

    def _hand_out(self) -> bool:
        pieces: dict[tuple[int, int], list[m.Piece]] = {}
        average = self.state.bytes // self.state.messages if self.state.messages else 0
        budget = max(1, READ_AHEAD // (average + entries.OVERHEAD))
        count = size = 0
        for assignment in islice(self.dispatcher.assign(budget), RUNS_AT_ONCE):
            count += 1
            found = self._pieces(assignment, READ_AHEAD - size)
            size += sum([len(data) for _, _, _, data in found])
            end = found[-1][0] + len(found[-1][2])
            if end < assignment.end:
                self.dispatcher.withhold(assignment, end)
                assignment = assignment._replace(end=end)
            budget -= end - assignment.first
            self._note_delivery(assignment)
            pieces.setdefault(assignment.consumer.key, []).extend(found)
            if size >= READ_AHEAD:
                budget = 0
                break
        for (node, consumer), found in pieces.items():
            self.out.append((node, m.Deliver(self.group, consumer, found)))
        return budget <= 0 or count == RUNS_AT_ONCE

    def _note_delivery(self, assignment: Assignment) -> None:
        event = MessageEvent.REDELIVERED if assignment.redelivered else MessageEvent.DELIVERED
        self.recorder.note_run(event, assignment.consumer.recipient, assignment.first, assignment.end)

    def _pieces(self, assignment: Assignment, most: int = 1) -> list[m.Piece]:
        """An assignment's messages, until they have ``most`` bytes."""
        found: list[m.Piece] = []
        consumer, first, end = assignment.consumer, assignment.first, assignment.end
        while first < end and most > 0:
            entry, base, size = self.state.locate(first)
            stop = min(end, base + size)
            ends, data = self._read(entry).view(first - base, stop - base)
            if assignment.redelivered and self.state.counts and self.limits.settings.counts_deliveries:
                ends, data = entries.with_headers(first, ends, data, self._with_count)
            found.append((first, assignment.redelivered, ends, data))
            self.dispatcher.grant(consumer, 0, -len(data))
            most -= len(data)
            first = stop
        self.delivered += first - assignment.first
        if assignment.redelivered:
            self.redelivered += first - assignment.first
        return found

    def passed_on(self, passed: list[Run]) -> None:
        """These messages are elsewhere by now (a delayed exchange let them go): they leave the queue."""
        self._to_settle.setdefault(Settled.ACK, []).extend(passed)
        self.dispatcher.settle(None, passed)

    def _with_count(self, position: int, header: bytes) -> bytes:
        """``header`` saying how often the message was delivered before."""
        count = self.state.counts.get(position)
        return with_delivery_count(header, count) if count else header

    def _serve_gets(self) -> None:
        waiting = self._gets
        self._gets = []
        for node, get in waiting:
            if not self.dispatcher.consumers.reaches(node):
                self._gets.append((node, get))
                continue
            key = (node, get.consumer)
            consumer = self.dispatcher.attached.get(key) or ConsumerState(
                key, 1, no_ack=get.no_ack, holder=True, who=get.who
            )
            assignment = self.dispatcher.once(consumer)
            if assignment is None:
                if self.dispatcher.expired or self.dispatcher.blocked_by_watermark():
                    self._gets.append((node, get))  # there may be more behind what has expired
                    continue
                pieces: list[m.Piece] = []
            else:
                pieces = self._pieces(assignment)
                self._note_delivery(assignment)
                if key not in self.dispatcher.attached:
                    self.dispatcher.attach(consumer)
            left = self.dispatcher.ready + self._coming
            self.out.append((node, m.Got(self.group, get.consumer, left, pieces)))
