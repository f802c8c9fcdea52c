"""The decisions of cluster formation, in single cases and in seeded random runs with faults."""

from __future__ import annotations

import random
from dataclasses import dataclass, field, replace
from itertools import count

import pytest

from brokers.embedded.engine.core import formation
from brokers.embedded.engine.core.formation import (
    Answer,
    Applicant,
    Conflict,
    CreateCluster,
    Duplicate,
    EmptyMachine,
    Join,
    KnownNode,
    Member,
    Promise,
    Removed,
    RenewKey,
    UnresponsivePeer,
    Wait,
)
from brokers.embedded.engine.node_names import name_for_host

SIZE = 3
DELAY_S = 120


def empty(host: str, key: str = "new", settings: str = "a,b,c") -> EmptyMachine:
    return EmptyMachine(Applicant(host, f"{host}-{key}", 1, 2, 3), settings)


def member(host: str, cluster_id: str = "x", hosts: str = "abc", *, is_serving: bool = True) -> Member:
    nodes = tuple(KnownNode(n, name, name, f"{name}-old", True, n) for n, name in enumerate(hosts, 1))
    return Member(host, cluster_id, is_serving, nodes, next_id=4)


def decide(me: EmptyMachine, **others: Answer) -> formation.Action:
    return formation.decide(me, SIZE, {me.machine.host: me, **others}, "new", DELAY_S)


def reason(action: formation.Action) -> str:
    assert isinstance(action, Wait)
    return action.reason


def test_waiting_machine_names_the_obstacle() -> None:
    me = empty("a")
    assert "waiting for c (refused)" in reason(decide(me, b=empty("b"), c=UnresponsivePeer("refused")))
    assert "c has a,c,d" in reason(decide(me, b=empty("b"), c=empty("c", settings="a,c,d")))
    assert "leads to 2: a, b" in reason(decide(me, b=empty("b"), alias=empty("b")))
    assert "two machines are called b" in reason(decide(me, b=empty("b"), c=empty("b", "other")))
    assert "different clusters" in reason(decide(me, b=member("b"), c=member("c", "y")))


def test_empty_machine_joins_only_a_cluster_with_a_majority() -> None:
    me = empty("a")
    survivor = member("c", is_serving=False)
    assert decide(me, b=UnresponsivePeer("down"), c=member("c")) == Join(("c",))
    assert "to have a majority" in reason(decide(me, b=UnresponsivePeer("down"), c=survivor))
    assert "on c, run 'mqconsole cluster recover --lost a b'" in reason(decide(me, b=empty("b"), c=survivor))
    assert decide(empty("d"), a=member("a", "y"), b=member("b"), c=member("c")) == Join(("b", "c"))


def test_key_of_a_node_that_has_run_is_not_used_again() -> None:
    assert decide(empty("a", "old"), b=member("b")) == RenewKey()


def test_removed_host_waits_while_any_member_reports_a_recent_removal() -> None:
    def removed(seconds: float) -> Member:
        return replace(member("a"), removals=(("d", seconds),))

    assert "just removed" in reason(decide(empty("d"), a=removed(DELAY_S - 1), b=member("b")))
    assert decide(empty("d"), a=removed(DELAY_S)) == Join(("a",))


def test_membership_review() -> None:
    def review(me: Member, **answers: Answer) -> object:
        return formation.review_membership(me, {3}, SIZE, answers)

    me = member("c", is_serving=False)
    without_me = member("a", hosts="ab")
    assert review(me, a=member("a"), b=UnresponsivePeer("down")) is None
    assert review(me, a=without_me) == Removed("a")
    assert review(me, a=replace(without_me, next_id=3)) is None, "a lagging member has not seen the join yet"
    clone = replace(me, nodes=(*me.nodes[:2], replace(me.nodes[2], connected_boot=99)))
    assert review(clone, a=member("a")) == Duplicate("a", 3)
    foreign = {"a": replace(without_me, cluster_id="y"), "b": member("b", "y")}
    verdicts = [review(me, **foreign), review(member("c"), **foreign), review(me, a=foreign["a"])]
    assert [verdict.is_outsider for verdict in verdicts if isinstance(verdict, Conflict)] == [
        True,
        False,
        False,
    ]


def test_a_first_machine_that_started_alone_does_not_stop_the_members() -> None:
    me = member("c", is_serving=False)
    stray = member("a", "y", hosts="a")
    verdict = formation.review_membership(me, {3}, 1, {"a": stray})
    assert isinstance(verdict, Conflict)
    assert not verdict.is_outsider
    others: dict[str, Answer] = {"b": member("b", "z", hosts="bd"), "e": member("e", "w", hosts="e")}
    assert formation.find_strays(me, {"a": stray, **others}) == ["a"]


def test_copy_cannot_stop_the_original() -> None:
    original = member("c")
    copy = replace(
        original, is_serving=False, nodes=(*original.nodes[:2], replace(original.nodes[2], connected_boot=99))
    )
    answers: dict[str, Answer] = {"10.0.0.1": copy, "10.0.0.2": original}
    assert formation.review_membership(original, {3}, SIZE, answers) is None
    assert formation.review_membership(copy, {3}, SIZE, answers) == Duplicate("c", 3)


def test_volume_that_is_lost_during_a_replacement_gets_directions() -> None:
    survivor = member("a", is_serving=False)
    survivor = replace(survivor, nodes=(*survivor.nodes, KnownNode(4, "replaced.4", "c", "")))
    assert "recover --lost b replaced.4" in reason(decide(empty("b"), a=survivor))


@pytest.mark.parametrize(
    ("ordinals", "founds"), [("012", True), ("123", True), ("345", False), ("019", False)]
)
def test_pods_of_a_scale_up_found_no_cluster(ordinals: str, founds: bool) -> None:
    pods = {ordinal: empty(f"mq-{ordinal}.mq.default.svc.cluster.local") for ordinal in ordinals}
    me = pods[ordinals[0]]
    action = formation.decide(me, SIZE, pods, "new", DELAY_S, is_discovery_name=True)
    assert isinstance(action, Promise if founds else Wait)
    assert isinstance(formation.decide(me, SIZE, pods, "new", DELAY_S), Promise), "a list omits no machine"


@pytest.mark.parametrize("ordinal", range(3))
def test_only_the_first_pod_founds_a_cluster_alone(ordinal: int) -> None:
    me = empty(f"mq-{ordinal}.mq.default.svc")
    action = formation.decide(me, 1, {"mq": me}, "new", DELAY_S, is_discovery_name=True)
    assert isinstance(action, Wait if ordinal else Promise)


@pytest.mark.parametrize(
    ("host", "name"),
    [
        ("mq-0.mq.svc", "mq-0"),
        ("10.0.0.1", "node4"),
        ("mq.b", "node4"),
        ("node7", "node4"),
        ("node2", "node2"),
        ("secret", "node4"),
    ],
)
def test_node_is_named_after_its_host_if_possible(host: str, name: str) -> None:
    assert name_for_host(host, 4, taken={"mq"}) == name


@dataclass
class SimulatedMachine:
    """``volume`` survives a crash. The answers of the current round and the unfinished action do not."""

    volume: EmptyMachine | str
    is_up: bool = False
    unasked: list[str] | None = None
    answers: dict[str, Answer] = field(default_factory=dict)
    action: formation.Action | None = None
    admitted_to: str = ""


class World:
    """Machines that take one step at a time: ask one peer, decide, get admitted, or write to the volume."""

    def __init__(self, seed: int, hosts: str, *, uses_dns: bool = False) -> None:
        self.random = random.Random(seed)
        self._serials = count()
        self._uses_dns = uses_dns
        self.machines = {host: SimulatedMachine(self._new_volume(host)) for host in hosts}
        self.lists = dict.fromkeys(hosts, hosts)
        self.clusters: dict[str, dict[str, str]] = {}
        """The certificate of each admitted host, by cluster ID."""
        self.has_faults = True
        self.merges_lists = False
        self._isolated: set[str] = set()

    def _new_volume(self, host: str) -> EmptyMachine:
        return empty(host, str(next(self._serials)))

    def live_clusters(self) -> set[str]:
        return {machine.volume for machine in self.machines.values() if isinstance(machine.volume, str)}

    def run(self, steps: int, volume_loss: float = 0.0) -> None:
        for _ in range(steps):
            host = self.random.choice(list(self.machines))
            machine = self.machines[host]
            chance = self.random.random() if self.has_faults else 1.0
            if chance < volume_loss:
                self.machines[host] = SimulatedMachine(self._new_volume(host))
            elif chance < volume_loss + 0.02:
                self.machines[host] = SimulatedMachine(machine.volume)
            elif chance < volume_loss + 0.03:
                self._isolated = {name for name in self.machines if self.random.random() < 0.15}
            elif not machine.is_up:
                machine.is_up = True
            elif isinstance(machine.volume, EmptyMachine):
                self._step(host, machine, machine.volume)
            assert len(self.live_clusters()) <= 1

    def _step(self, host: str, machine: SimulatedMachine, me: EmptyMachine) -> None:
        if machine.action is not None:
            self._act(host, machine, me)
        elif machine.unasked is None:
            machine.unasked = self._look_up(host)
            machine.answers = {}
        elif machine.unasked:
            peer = machine.unasked.pop()
            machine.answers[peer] = self._ask(host, peer)
            if self.merges_lists and isinstance(machine.answers[peer], EmptyMachine):
                machine.unasked += sorted(set(self.lists[peer]) - {*machine.answers, *machine.unasked})
        else:
            cluster_id = f"cluster-{next(self._serials)}"
            view = (
                formation.merge_peer_lists(me, machine.answers)
                if self.merges_lists
                else (me, SIZE, machine.answers)
            )
            machine.action = formation.decide(*view, cluster_id, DELAY_S)
            machine.unasked = None

    def _look_up(self, host: str) -> list[str]:
        peers = list(self.lists[host])
        if self._uses_dns and self.has_faults:
            peers = [peer for peer in peers if self.random.random() < 0.7]
            if self.random.random() < 0.05:
                peers += ["stale"]
        self.random.shuffle(peers)
        return peers

    def _ask(self, host: str, peer: str) -> Answer:
        machine = self.machines.get(peer)
        is_cut_off = self.has_faults and (host in self._isolated) != (peer in self._isolated)
        if machine is None or not machine.is_up or is_cut_off:
            return UnresponsivePeer("unreachable")
        if isinstance(machine.volume, EmptyMachine):
            return machine.volume
        nodes = tuple(KnownNode(0, name, name, key) for name, key in self.clusters[machine.volume].items())
        return Member(peer, machine.volume, True, nodes)

    def _act(self, host: str, machine: SimulatedMachine, me: EmptyMachine) -> None:
        match machine.action:
            case Promise(plan):
                machine.volume = replace(me, promise=plan)
            case CreateCluster(plan):
                assert self.merges_lists or len({founder.host for founder in plan.founders}) == SIZE
                self.clusters[plan.cluster_id] = {
                    founder.host: founder.certificate for founder in plan.founders
                }
                machine.volume = plan.cluster_id
            case Join() if machine.admitted_to:
                machine.volume = machine.admitted_to
            case Join(addresses) if isinstance(answer := self._ask(host, addresses[0]), Member):
                self.clusters[answer.cluster_id][host] = me.machine.certificate
                machine.admitted_to = answer.cluster_id
                return
        machine.action = None

    def settle(self) -> None:
        self.has_faults = False
        self.run(200 * len(self.machines))
        (cluster_id,) = self.live_clusters()
        assert all(machine.volume == cluster_id for machine in self.machines.values())


@pytest.mark.parametrize("volume_loss", [0.0, 0.01])
def test_listed_machines_form_exactly_one_cluster(volume_loss: float) -> None:
    for seed in range(100):
        world = World(seed, "abc")
        world.run(world.random.randrange(600), volume_loss)
        world.settle()
        assert volume_loss or len(world.clusters) == 1, seed


@pytest.mark.slow
@pytest.mark.parametrize("hosts", ["abc", "abcd", "abcde"])
def test_machines_behind_one_unreliable_dns_name_form_exactly_one_cluster(hosts: str) -> None:
    for seed in range(40):
        world = World(seed, hosts, uses_dns=True)
        world.run(world.random.randrange(2000))
        world.settle()
        assert len(world.clusters) == 1, seed


@pytest.mark.parametrize(
    ("lists", "volume_loss"),
    [
        ("a a a", 0.0),
        ("c c c", 0.0),
        ("a a ab", 0.0),
        ("b a a", 0.0),
        ("bc ac ab", 0.01),
        ("b c a", 0.01),
        ("abc a a", 0.01),
    ],
)
def test_machines_with_partial_lists_form_exactly_one_cluster(lists: str, volume_loss: float) -> None:
    for seed in range(30):
        world = World(seed, "abc")
        world.lists = dict(zip("abc", lists.split(), strict=True))
        world.merges_lists = True
        world.run(world.random.randrange(600), volume_loss)
        world.settle()
        assert volume_loss or len(world.clusters) == 1, seed


def test_machines_with_different_lists_found_nothing() -> None:
    for seed in range(20):
        world = World(seed, "abcd")
        world.lists = {"a": "abc", "b": "abc", "c": "bcd", "d": "bcd"}
        for host, machine in world.machines.items():
            machine.volume = empty(host, settings=world.lists[host])
        world.run(1000)
        assert not world.clusters, seed
