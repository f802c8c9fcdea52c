"""``python -m tests.sim.system --seed N``: simulate a cluster. The same seed gives the same run."""

from __future__ import annotations

import argparse
import ctypes
import gc
import logging
import os
import random
import shutil
import sys
import tempfile
from collections.abc import Iterable
from functools import partial
from pathlib import Path

from tests.sim.system.history.checker import Property
from tests.sim.system.loop import Loop
from tests.sim.system.machine import install_simulation
from tests.sim.system.mqtt.checker import Property as MqttProperty
from tests.sim.system.network import Network
from tests.sim.system.seeds import RunSeed, run_seeds
from tests.sim.system.thresholds import set_thresholds

ADDR_NO_RANDOMIZE = 0x0040000
TMPFS_DIR = Path("/dev/shm")  # noqa: S108  # a folder of our own is made there
"""Simulated disks are files in tmpfs, so that real disk latency has no effect."""

Machine = tuple[Loop, Network, random.Random]


def main() -> int:
    """Run each requested seed in its own process and return a nonzero exit status if any fails."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=1, help="number of seeds, starting at --seed")
    parser.add_argument("--seconds", type=float, default=3, help="virtual seconds with faults in the swarm")
    parser.add_argument("--log", action="store_true", help="print the nodes' logs")
    parser.add_argument("--bug", default="", help="plant a bug from mutations.py")
    parser.add_argument(
        "--workload",
        choices=("swarm", "history", "mqtt", "pauses", "sites", "site-swarm", "slow-consumers", "survivors"),
        default="swarm",
    )
    parser.add_argument(
        "--usual-thresholds", action="store_true", help="do not draw thresholds from the seed"
    )
    parser.add_argument("--with", dest="added", nargs="+", default=[], help="features for every seed")
    parser.add_argument("--without", nargs="+", default=[], help="features to leave out; all: the drawn ones")
    parser.add_argument("--nodes", type=int, choices=(1, 3, 5), help="default: chosen by the seed")
    parser.add_argument("--scenario", help="the fault scenario; default: chosen by the seed")
    parser.add_argument(
        "--only", choices=sorted({*Property, *MqttProperty}), help="report only this property"
    )
    parser.add_argument("--jobs", type=int, default=1, help="number of seeds to run in parallel")
    parser.add_argument("--print-history", action="store_true", help="print the complete history")
    parser.add_argument("--round-trip-ms", type=float, help="between the sites; default: chosen by the seed")
    options = parser.parse_args()
    run = {
        "swarm": run_swarm,
        "site-swarm": run_swarm,
        "sites": run_sites,
        "pauses": run_pauses,
        "slow-consumers": run_slow_consumers,
        "survivors": run_survivors,
    }.get(options.workload, run_scenarios)
    return run(parser, options, simulate_machine(options.seed, options.log, options.bug))


def simulate_machine(seed: int, log: bool, bug: str) -> Machine:
    """Replace time, randomness, threads and disks in this process. Call this before importing the engine."""
    # Garbage collection would run finalizers at times that depend on the build and on earlier allocations.
    gc.disable()
    rng = random.Random(seed)
    random.seed(seed)
    network = Network(rng)
    loop = network.loop = Loop(network)
    install_simulation(loop, rng)
    if log:
        logging.basicConfig(
            level=logging.INFO, format="%(created).3f %(name)s %(message)s", stream=sys.stdout
        )
    else:
        logging.getLogger("brokers").propagate = False

    from tests.sim.system.mutations import BUGS

    if bug:
        BUGS[bug]()
    return loop, network, rng


def find_disk_folder() -> Path | None:
    """Return the folder for simulated disks, or None for the default temporary folder."""
    return TMPFS_DIR if TMPFS_DIR.is_dir() and shutil.disk_usage(TMPFS_DIR).free > 1 << 30 else None


def run_series(options: argparse.Namespace, machine: Machine, run_seed: RunSeed) -> int:
    """Run each seed with its thresholds, and return the exit status."""

    def run_with_thresholds(seed: int, home: Path) -> Iterable[str]:
        thresholds = set_thresholds(None if options.usual_thresholds else seed)
        logging.getLogger(__name__).info("thresholds: %s", thresholds)
        return run_seed(seed, home)

    seeds = range(options.seed, options.seed + options.seeds)
    return run_seeds(seeds, run_with_thresholds, machine[2], find_disk_folder(), options.jobs)


def run_scenarios(parser: argparse.ArgumentParser, options: argparse.Namespace, machine: Machine) -> int:
    from tests.sim.system.history import runner as history
    from tests.sim.system.history.nemesis import SCENARIOS
    from tests.sim.system.mqtt import runner as mqtt

    # The outages of these scenarios exceed this timeout. The other workloads use the default.
    os.environ["MQ_ISOLATION_TIMEOUT"] = "9"
    is_mqtt = options.workload == "mqtt"
    run_workload, scenarios = (mqtt.run_seed, mqtt.SCENARIOS) if is_mqtt else (history.run_seed, SCENARIOS)
    min_nodes = {name: 5 if scenario.needs_five_nodes else 3 for name, scenario in scenarios.items()}
    if options.scenario not in (None, *min_nodes):
        parser.error(f"unknown scenario {options.scenario!r}; choose from {', '.join(min_nodes)}")
    required_nodes = min_nodes.get(options.scenario, min(min_nodes.values()))
    if options.nodes is not None and options.nodes < required_nodes:
        parser.error(
            f"this run needs at least {required_nodes} nodes, not {options.nodes}; leave out --nodes"
        )
    settings = history.Options(options.nodes, options.scenario, options.only, options.print_history)
    return run_series(options, machine, partial(run_workload, *machine, settings))


def run_pauses(parser: argparse.ArgumentParser, options: argparse.Namespace, machine: Machine) -> int:
    from tests.sim.system import pauses

    if options.scenario not in (None, *pauses.SCENARIOS):
        parser.error(f"unknown scenario {options.scenario!r}; choose from {', '.join(pauses.SCENARIOS)}")
    if options.nodes == 1:
        parser.error("this workload runs on 3 or 5 nodes")
    return run_series(options, machine, partial(pauses.run_seed, *machine, options.nodes, options.scenario))


def run_survivors(parser: argparse.ArgumentParser, options: argparse.Namespace, machine: Machine) -> int:
    from tests.sim.system import survivors

    if options.scenario not in (None, *survivors.SCENARIOS):
        parser.error(f"unknown scenario {options.scenario!r}; choose from {', '.join(survivors.SCENARIOS)}")
    return run_series(options, machine, partial(survivors.run_seed, *machine, options.scenario))


def run_sites(parser: argparse.ArgumentParser, options: argparse.Namespace, machine: Machine) -> int:
    from tests.sim.system.sites import runner
    from tests.sim.system.sites.scenarios import SCENARIOS

    if options.scenario not in (None, *SCENARIOS):
        parser.error(f"unknown scenario {options.scenario!r}; choose from {', '.join(SCENARIOS)}")
    settings = runner.Options(options.nodes, options.scenario, options.round_trip_ms, options.print_history)
    return run_series(options, machine, partial(runner.run_seed, *machine, settings))


def run_slow_consumers(parser: argparse.ArgumentParser, options: argparse.Namespace, machine: Machine) -> int:
    from tests.sim.system.slow_consumers import run_seed

    return run_series(options, machine, partial(run_seed, *machine))


def run_swarm(parser: argparse.ArgumentParser, options: argparse.Namespace, machine: Machine) -> int:
    from tests.sim.system.site_swarm.runner import SITE_FEATURES, SiteRun
    from tests.sim.system.swarm.runner import Run, describe_coverage
    from tests.sim.system.swarm.topology import FEATURES, draw_features
    from tests.sim.system.world import World

    known = (*FEATURES, *SITE_FEATURES) if options.workload == "site-swarm" else FEATURES
    if unknown := {*options.added, *options.without} - {*known, "all"}:
        parser.error(f"unknown features {sorted(unknown)}; choose from {', '.join(known)}")
    if options.nodes == 5:
        parser.error("the swarm runs on 1 or 3 nodes")
    removed = known if "all" in options.without else options.without

    def choose_features(seed: int) -> set[str]:
        return draw_features(seed, known) - {*removed} | {*options.added}

    def run_two_sites(seed: int, home: Path) -> list[str]:
        run = SiteRun(*machine, home, choose_features(seed), options.nodes)
        return run.execute(seed, options.seconds, prints_history=options.print_history)

    if options.workload == "site-swarm":
        return run_series(options, machine, run_two_sites)

    def run_seed(seed: int, home: Path) -> list[str]:
        node_count = machine[2].choice([1, 3])
        world = World(*machine, home, options.seconds, options.nodes or node_count)
        run = Run(world, choose_features(seed), options.scenario)
        violated, used = run.execute(seed, prints_history=options.print_history)
        print(*used, file=coverage, flush=True)
        return violated

    with tempfile.TemporaryFile("a+") as coverage:  # The seeds run in child processes.
        status = run_series(options, machine, run_seed)
        coverage.seek(0)
        if options.seeds > 1:
            print(describe_coverage([line.split() for line in coverage]))
    return status


def fix_set_order(module: str) -> None:
    """Run ``module`` again in this process if necessary, because set order depends on addresses and hashes."""
    if os.environ.get("PYTHONHASHSEED") != "0":
        ctypes.CDLL(None).personality(ADDR_NO_RANDOMIZE)
        os.environ["PYTHONHASHSEED"] = "0"
        os.execv(sys.executable, [sys.executable, "-m", module, *sys.argv[1:]])  # noqa: S606  # this program


if __name__ == "__main__":
    fix_set_order("tests.sim.system")
    sys.exit(main())
