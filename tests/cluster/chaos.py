"""Inject seeded random faults into a cluster of real processes, with traffic on every node.

``python -m tests.cluster.chaos --seeds 10 --seconds 30`` runs many seeds; ``test_chaos.py`` runs a few. At
the end, all faults are healed and the queues are drained. The checks are: no confirmed message is lost; no
message is fabricated, reordered, or duplicated without the redelivered flag; traffic resumes after each
fault; all replicas have the same state; and no message remains unacked.
"""

from __future__ import annotations

import argparse
import json
import random
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control.protocol import ControlError
from tests.cluster.chaos_links import Network
from tests.cluster.chaos_traffic import ChaosTraffic
from tests.cluster.harness import Cluster
from tests.cluster.traced_node import TRACE_ENV
from tests.power_loss import cut_power
from tests.timeouts import WAIT_TIMEOUT_S

QUEUE_COUNT = 3
PUBLISH_INTERVAL_S = 0.02
"""Seconds between a publisher's rounds of reading confirms and publishing."""
PROGRESS_MESSAGES = 30
"""Confirms and deliveries required per queue to count as progress."""
MIN_CONFIRMS_PER_S = 100
"""A run with fewer confirmed messages per second than this is invalid."""

Heal = Callable[[], None]


class ChaosCluster(Cluster):
    """A cluster whose nodes connect through ``network`` and record their disk syncs."""

    program = ("-m", "tests.cluster.traced_node")

    def __init__(self, home: Path, network: Network, nodes: int = 3) -> None:
        super().__init__(home, nodes)
        self.network = network
        for node in self.config.nodes:
            others = [
                replace(other, peer=network.add_proxy(node.name, other.name, other.peer))
                if other.id < node.id
                else other
                for other in self.config.nodes
            ]
            node_config = ClusterConfig(
                self.home_of(node.name),
                self.config.cluster_id,
                self.config.name,
                tuple(others),
                self.config.founders,
            )
            node_config.save()
            shutil.copy2(self.config.secret_path, node_config.secret_path)

    def home_of(self, name: str) -> Path:
        return self.config.home / "homes" / name

    def env_of(self, name: str) -> dict[str, str]:
        return {TRACE_ENV: str(self.trace(name))}

    def trace(self, name: str) -> Path:
        """Return the path of the node's sync trace."""
        return self.home_of(name) / "trace"

    def cut_power(self, name: str, rng: random.Random) -> None:
        """Discard or corrupt the unsynced data of a killed node."""
        cut_power(self.home_of(name) / "cluster" / name / "log", self.trace(name), rng)


@dataclass
class Outcome:
    """The statistics of one chaos run."""

    seed: int
    faults: Counter[str] = field(default_factory=Counter)
    counts: Counter[str] = field(default_factory=Counter)
    longest_gap_s: float = 0.0
    seconds: float = 0.0


class Chaos:
    """One chaos run: start traffic, inject ``faults``, and verify the result."""

    def __init__(self, cluster: Cluster, seed: int, seconds: float) -> None:
        self.cluster = cluster
        self.rng = random.Random(seed)
        self.seconds = seconds
        self.outcome = Outcome(seed)
        self.queues = [f"chaos{seed}.{i}" for i in range(QUEUE_COUNT)]
        self.traffic = [ChaosTraffic(queue, seed, cluster.connect) for queue in self.queues]
        self.faults: list[Callable[[], Heal]] = []
        """Each callable injects a fault and returns a function that heals it. Duplicates are chosen more often.
        """
        self.pause = PUBLISH_INTERVAL_S

    def run(self) -> Outcome:
        """Start traffic, inject faults for the configured time, and run the final checks."""
        started_at = time.monotonic()
        self._start_traffic()
        end = time.monotonic() + self.seconds
        while time.monotonic() < end:
            faults = self.rng.sample(self.faults, self.rng.choice((1, 1, 1, 2, 2, 3)))
            heals = [fault() for fault in faults]
            time.sleep(self.rng.choice((0.05, 0.3, 1.0, 1.5, 3.0)))
            self.rng.shuffle(heals)
            for heal in heals:
                heal()
            self.wait_for_progress(" + ".join(fault.__name__ for fault in faults))
        self.outcome.seconds = time.monotonic() - started_at
        self._finish()
        return self.outcome

    def run_with_diagnostics(self) -> Outcome:
        """Call ``run``. On failure, print the node log tails and add the seed to the error."""
        try:
            return self.run()
        except BaseException as error:
            print(self.cluster.log_tails(60), file=sys.stderr)
            faults = dict(self.outcome.faults)
            text = f"seed {self.outcome.seed}, {self.seconds:g} s, faults {faults}: {error}"
            if isinstance(error, Exception):
                raise AssertionError(text) from error
            raise

    def _start_traffic(self) -> None:
        cluster = self.cluster
        ports = [cluster.node(name).amqp for name in cluster.names]
        client = cluster.connect(ports[0])
        for queue in self.queues:
            client.declare(queue)
        client.socket.close()
        for traffic in self.traffic:
            for i in range(len(ports)):
                traffic.consume(ports[i:] + ports[:i])
                traffic.publish(ports[i:] + ports[:i], pause=self.pause)
        self.wait_for_progress("nothing")

    def wait_for_progress(self, after: str) -> None:
        """Wait until all nodes are running and every queue's traffic makes progress."""
        self.cluster.wait_until_complete()
        for traffic in self.traffic:
            confirmed = traffic.confirmed() + PROGRESS_MESSAGES
            delivered = traffic.delivered() + PROGRESS_MESSAGES
            for label, count, target in (
                ("confirmed", traffic.confirmed, confirmed),
                ("delivered", traffic.delivered, delivered),
            ):
                if not traffic.wait(count, target, WAIT_TIMEOUT_S):
                    raise AssertionError(
                        f"no more messages are {label} on {traffic.queue} after {after}; "
                        f"{json.dumps(self._digests(traffic.queue))}"
                    )

    def record_fault(self, fault: str) -> None:
        self.outcome.faults[fault] += 1

    # Final checks

    def _finish(self) -> None:
        min_confirmed = MIN_CONFIRMS_PER_S * self.seconds
        for traffic in self.traffic:
            # If the machine stalled, extend the run instead of invalidating it.
            traffic.wait(traffic.confirmed, round(min_confirmed / len(self.traffic)), WAIT_TIMEOUT_S)
        for traffic in self.traffic:
            history = traffic.finish(is_queue_empty=partial(self._is_empty, traffic.queue))
            self.outcome.counts.update(history.check())
            self.outcome.counts["requeued"] += traffic.requeued
            self.outcome.longest_gap_s = max(self.outcome.longest_gap_s, history.longest_gap())
        for queue in self.queues:
            self.cluster.wait_for(
                partial(self._replicas_converged, queue),
                f"all replicas of {queue} are empty and have the same state: {self._digests(queue)}",
            )
        faults = sum(self.outcome.faults.values())
        assert faults, "invalid run: no fault was injected"
        confirmed = self.outcome.counts["confirmed"]
        assert confirmed >= min_confirmed, (
            f"invalid run: {confirmed} messages confirmed, expected at least {min_confirmed:g}"
        )

    def _is_empty(self, queue: str) -> bool:
        """Return whether the queue is empty, which includes messages that consumers requeued."""
        try:
            return not self.cluster.queue(queue)["messages"]
        except ControlError:
            return False

    def _digests(self, queue: str) -> dict[str, Any]:
        digests = {}
        for name in self.cluster.names:
            try:
                digests[name] = self.cluster.control.call(
                    "digest", {"vhost": "/", "name": queue}, node=name, timeout=3
                )
            except ControlError as error:
                digests[name] = {"error": str(error)}
        return digests

    def _replicas_converged(self, queue: str) -> bool:
        digests = list(self._digests(queue).values())
        if any("error" in digest for digest in digests):
            return False
        by_index: dict[int, set[str]] = {}
        for digest in digests:
            by_index.setdefault(digest["applied"], set()).add(digest["hash"])
        differing = [index for index, hashes in by_index.items() if len(hashes) > 1]
        assert not differing, f"replicas of {queue} differ at index {differing}: {digests}"
        leaders = [digest["hand_out"] for digest in digests if digest["leads"]]
        leftovers = [name for leader in leaders for name, count in leader.items() if count]
        return len(by_index) == 1 and len(leaders) == 1 and not leftovers and not digests[0]["messages"]


def no_op() -> None:
    """Do nothing. Returned by faults that need no healing."""


class NodeChaos(Chaos):
    """Faults for nodes on a single machine and for the links between them."""

    cluster: ChaosCluster

    def __init__(self, cluster: ChaosCluster, seed: int, seconds: float) -> None:
        super().__init__(cluster, seed, seconds)
        self._down: set[str] = set()
        self.faults = [
            self.kill,
            self.kill,
            self.freeze,
            self.freeze,
            self.restart,
            self.transfer,
            self.transfer,
            self.power_cut,
            self.power_cut_one_node,
            self.cut,
            self.flap,
            self.mute,
            self.mute_one_way,
            self.isolate,
            self.delay,
        ]

    def _pick_victim(self) -> str | None:
        """Return a random node that is not already down, or None."""
        return self.rng.choice([name for name in self.cluster.names if name not in self._down] or [None])

    def _start_node(self, name: str) -> None:
        self.cluster.start_node(name)
        self._down.discard(name)

    def kill(self) -> Heal:
        """Kill a node with SIGKILL."""
        victim = self._pick_victim()
        if victim is None:
            return no_op
        self.record_fault("kill -9")
        self._down.add(victim)
        self.cluster.kill(victim)
        return lambda: self._start_node(victim)

    def freeze(self) -> Heal:
        """Pause a node with SIGSTOP."""
        victim = self._pick_victim()
        if victim is None:
            return no_op
        self.record_fault("freeze")
        self._down.add(victim)
        self.cluster.pause(victim)

        def thaw() -> None:
            self.cluster.resume(victim)
            self._down.discard(victim)

        return thaw

    def restart(self) -> Heal:
        """Stop a node with SIGTERM."""
        victim = self._pick_victim()
        if victim is None:
            return no_op
        self.record_fault("restart")
        self._down.add(victim)
        assert self.cluster.terminate(victim) == 0
        return lambda: self._start_node(victim)

    def transfer(self) -> Heal:
        """Transfer leadership, possibly to a node that cannot accept it."""
        for queue in self.queues:
            target = self.rng.choice([None, *self.cluster.names])
            try:
                self.cluster.control.call(
                    "transfer_leadership", {"vhost": "/", "name": queue, "target": target}
                )
                self.record_fault("transfer")
            except ControlError:
                self.record_fault("transfer refused")
        return no_op

    def power_cut(self) -> Heal:
        """Cut power to all nodes at once."""
        if self._down:
            return no_op
        self.record_fault("power cut of all")
        for name in self.cluster.names:
            self._down.add(name)
            self.cluster.kill(name)
        for name in self.cluster.names:
            self.cluster.cut_power(name, self.rng)

        def up() -> None:
            for name in self.cluster.names:
                self._start_node(name)

        return up

    def power_cut_one_node(self) -> Heal:
        """Cut power to one node."""
        victim = self._pick_victim()
        if victim is None:
            return no_op
        self.record_fault("power cut of one")
        self._down.add(victim)
        self.cluster.kill(victim)
        self.cluster.cut_power(victim, self.rng)
        return lambda: self._start_node(victim)

    def cut(self) -> Heal:
        """Close the connections between two nodes and refuse new ones."""
        self.record_fault("cut")
        pair = self.rng.choice(self.cluster.network.pairs)
        pair.cut = True
        self.cluster.network.sever(pair)
        return self.cluster.network.heal

    def flap(self) -> Heal:
        """Close the connections between two nodes several times."""
        self.record_fault("flap")
        pair = self.rng.choice(self.cluster.network.pairs)
        for _ in range(self.rng.randint(1, 5)):
            self.cluster.network.sever(pair)
            time.sleep(self.rng.uniform(0.0, 0.4))
        return no_op

    def mute(self) -> Heal:
        """Silently stall traffic between two nodes in both directions."""
        self.record_fault("mute")
        pair = self.rng.choice(self.cluster.network.pairs)
        for direction in pair.directions.values():
            direction.muted = True
        return self.cluster.network.heal

    def mute_one_way(self) -> Heal:
        """Silently stall traffic between two nodes in one direction."""
        self.record_fault("mute one way")
        pair = self.rng.choice(self.cluster.network.pairs)
        self.rng.choice(list(pair.directions.values())).muted = True
        return self.cluster.network.heal

    def isolate(self) -> Heal:
        """Silently partition one node from all others."""
        self.record_fault("isolate")
        for pair in self.cluster.network.pairs_with(self.rng.choice(self.cluster.names)):
            for direction in pair.directions.values():
                direction.muted = True
        return self.cluster.network.heal

    def delay(self) -> Heal:
        """Add latency between two nodes."""
        self.record_fault("delay")
        pair = self.rng.choice(self.cluster.network.pairs)
        for direction in pair.directions.values():
            direction.delay = self.rng.choice((0.01, 0.05, 0.2))
        return self.cluster.network.heal


def chaos(home: Path, seed: int, seconds: float) -> Outcome:
    """Run one seed in ``home``. On failure, print the log tails and raise AssertionError with the seed."""
    with Network() as network, ChaosCluster(home, network) as cluster:
        cluster.start()
        return NodeChaos(cluster, seed, seconds).run_with_diagnostics()


def main(run_seed: Callable[[Path, int, float], Outcome], description: str | None) -> int:
    """Run a range of seeds and report the result of each."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--seeds", type=int, default=10)
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--seconds", type=float, default=30, help="duration of fault injection per run")
    parser.add_argument("--keep", type=Path, help="keep the folders of failed runs here")
    options = parser.parse_args()
    failed = 0
    total = Counter[str]()
    faults = Counter[str]()
    for seed in range(options.seed, options.seed + options.seeds):
        with tempfile.TemporaryDirectory() as home:
            try:
                outcome = run_seed(Path(home), seed, options.seconds)
            except AssertionError as error:
                failed += 1
                print(f"FAILED {error}", flush=True)
                if options.keep is not None:
                    shutil.copytree(home, options.keep / f"seed{seed}", dirs_exist_ok=True)
                continue
            total.update(outcome.counts)
            faults.update(outcome.faults)
            print(
                f"seed {seed}: {dict(outcome.counts)}, {sum(outcome.faults.values())} faults, longest gap "
                f"{outcome.longest_gap_s:.1f} s",
                flush=True,
            )
    print(f"{options.seeds - failed}/{options.seeds} seeds passed; {dict(total)}; faults {dict(faults)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(chaos, __doc__))
