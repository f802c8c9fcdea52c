"""What a node knows of another node: is it alive, does it hear us, and which groups bind the two; and what a leader
knows of one follower, and how much it may have on the way to it (etcd's "progress")."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import Enum

from brokers.engine.core.raft.install import SnapshotSender
from brokers.engine.core.raft.types import Settings

_MASK = (1 << 64) - 1


def mix(group: int, term: int) -> int:
    """A 64-bit hash of (group, term), made so that sums of them differ whenever the sets do (splitmix64)."""
    z = (group * 0x9E3779B97F4A7C15 + term * 0xD1B54A32D192ED03 + 0x8BB84B93962EACC9) & _MASK
    z = ((z ^ (z >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
    z = ((z ^ (z >> 27)) * 0x94D049BB133111EB) & _MASK
    return z ^ (z >> 31)


class Beliefs:
    """A set of (group, term) claims of leadership and its digest, kept up to date in constant time."""

    __slots__ = ("_terms", "digest")

    def __init__(self) -> None:
        self._terms: dict[int, int] = {}
        self.digest = 0

    def __iter__(self) -> Iterator[int]:
        return iter(self._terms)

    def __len__(self) -> int:
        return len(self._terms)

    def __contains__(self, group: int) -> bool:
        return group in self._terms

    def term(self, group: int) -> int | None:
        """The term claimed for ``group``, None when none is."""
        return self._terms.get(group)

    def add(self, group: int, term: int) -> None:
        """``group`` is led in ``term``; an earlier claim for it is replaced."""
        self.discard(group)
        self._terms[group] = term
        self.digest = (self.digest + mix(group, term)) & _MASK

    def discard(self, group: int) -> None:
        """``group`` is not led (any more)."""
        term = self._terms.pop(group, None)
        if term is not None:
            self.digest = (self.digest - mix(group, term)) & _MASK


class Peer:
    """Another node.

    ``follows``: groups we believe it leads and we are member of (``strangers`` among them are not on this
    node, or not yet). ``leads``: groups we lead that it is member of. ``alive``: its heartbeats are heard.
    ``answers``: it answers ours. ``bound``: until then it followed whom it had followed before, 0 when that
    is not known. ``reachable``: worth sending appends to. ``news``: groups whose commit it has not heard of.
    ``flying``: bytes of entries and snapshots on their way to it, or not yet durable there. ``hungry``: groups
    that have more for it when there is room, in turn.
    """

    def __init__(self, node: int, now: float) -> None:
        self.node = node
        self.boot = 0
        self.groups = 0
        self.follows = Beliefs()
        self.strangers: set[int] = set()
        self.leads = Beliefs()
        self.alive = False
        self.heard_at = now
        self.answers = False
        self.answered_at = -1e9
        self.bound = 0.0
        self.reachable = True
        self.reachable_since = now
        self.news: dict[int, None] = {}
        self.flying = 0
        self.hungry: dict[int, None] = {}
        self.seq = 0
        self._beats: deque[tuple[int, float, list[tuple[int, int, int]]]] = deque(maxlen=64)
        self.mismatches = 0
        self.ask_after = 0.0
        self.ask_wait = 0.0

    def beat(self, now: float, commits: list[tuple[int, int, int]]) -> int:
        """A heartbeat goes out; returns its number."""
        self.seq += 1
        self._beats.append((self.seq, now, commits))
        return self.seq

    def answered(self, seq: int) -> list[tuple[int, int, int]]:
        """The peer heard us when heartbeat ``seq`` was sent. Returns the commits that it told."""
        for number, sent_at, commits in self._beats:
            if number == seq:
                self.answered_at = max(self.answered_at, sent_at)
                return commits
        return []

    def forget_beats(self) -> None:
        """Answers to earlier heartbeats mean nothing any more (another process answers)."""
        self._beats.clear()
        self.answered_at = -1e9
        self.answers = False


class Feed(Enum):
    """How a follower is being fed.

    PROBE: one message at a time, to find where the logs part. REPLICATE: pipelined. SNAPSHOT: it is so far
    behind that the log does not reach it any more.
    """

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


@dataclass(slots=True, eq=False)
class Progress:
    """``match`` is durable there, ``next`` goes out next, ``commit`` is what it knows to be committed.

    ``last_term``: that of the entry before ``next``, once something was sent.
    """

    peer: Peer
    node: int = field(init=False)
    next: int
    active: float
    match: int = 0
    last_term: int = 0
    commit: int = 0
    told: int = -1
    feed: Feed = Feed.PROBE
    probing: bool = False
    inflight: deque[tuple[int, int]] = field(default_factory=deque)
    """(last entry, bytes) of each append."""
    inflight_bytes: int = 0
    """Of these, or of the snapshot."""
    sender: SnapshotSender | None = None
    has_voted: bool = False
    """This process of the follower voted for the leader in this term."""
    held_until: int = 0
    """The leader sends the follower nothing until this index is committed."""

    def __post_init__(self) -> None:
        self.node = self.peer.node

    def forget(self) -> None:
        """Nothing is on its way any more."""
        self.inflight.clear()
        self.weigh(0)
        self.probing = False

    def weigh(self, size: int) -> None:
        """So many bytes are on their way."""
        self.peer.flying += size - self.inflight_bytes
        self.inflight_bytes = size

    def probe(self, next_index: int | None = None) -> None:
        """Go back to one message at a time, from ``next_index`` (default: behind what is known to match)."""
        self.forget()
        self.feed = Feed.PROBE
        self.sender = None
        self.next = max(self.match + 1, next_index if next_index is not None else 0)

    def reborn(self, next_index: int) -> None:
        """The follower's process is another one: what it acknowledged is checked anew."""
        self.match = 0
        self.commit = 0
        self.told = -1
        self.has_voted = False
        self.probe(next_index)

    def replicate(self) -> None:
        """The logs match up to ``match``: pipeline from there."""
        self.forget()
        self.feed = Feed.REPLICATE
        self.sender = None
        self.next = self.match + 1

    def acknowledged(self, index: int) -> None:
        """All up to ``index`` is durable there."""
        inflight = self.inflight
        while inflight and inflight[0][0] <= index:
            self.weigh(self.inflight_bytes - inflight.popleft()[1])
        if index > self.match:
            self.match = index
        if self.next <= index:
            self.next = index + 1

    def sent(self, last: int, size: int) -> None:
        """An append that ends at ``last`` went out."""
        self.inflight.append((last, size))
        self.weigh(self.inflight_bytes + size)

    def full(self, settings: Settings) -> bool:
        """True when nothing more may go out before something is acknowledged."""
        if self.feed is Feed.PROBE:
            return self.probing
        return len(self.inflight) >= settings.max_inflight_messages

    @property
    def waiting(self) -> bool:
        """True while an answer is due."""
        return self.probing or bool(self.inflight) or self.feed is Feed.SNAPSHOT
