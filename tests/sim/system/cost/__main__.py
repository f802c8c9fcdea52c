"""``python -m tests.sim.system.cost``: compare the function calls per message with the baseline."""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
from pathlib import Path

from tests.sim.system import loop
from tests.sim.system import machine as simulated_machine
from tests.sim.system.__main__ import Machine, find_disk_folder, fix_set_order, simulate_machine
from tests.sim.system.cost.baseline import (
    BASELINE_FILE,
    PYTHON,
    Profile,
    compare,
    read_baseline,
    write_baseline,
)
from tests.sim.system.cost.counter import CallCounter
from tests.sim.system.cost.events import format_trace
from tests.sim.system.cost.workloads import DELAY_S, MQTT_PORT, WORKLOADS, send_lone_message
from tests.sim.system.machine import patch_attributes, unscaled_limits
from tests.sim.system.seeds import run_seeds
from tests.sim.system.world import World


def fix_timing(machine: Machine) -> None:
    """Make all delays constant, and let code take no virtual time.

    One more clock read or random number would otherwise change all later batches, and the counts by up to 20 %.
    """
    _, network, rng = machine
    patch_attributes(loop, {"CALLBACK_DURATION_S": 0.0, "SYNC_DURATION_S": DELAY_S})
    patch_attributes(simulated_machine, {"CLOCK_READ_COST_S": 0.0})
    patch_attributes(network, {"latency": lambda: DELAY_S})
    patch_attributes(rng, {"uniform": lambda low, high: (low + high) / 2})


def create_machine(seed: int, bug: str) -> Machine:
    """Simulate a machine with constant delays, and with the sizes and thresholds of a real node."""
    for variable in [variable for variable in os.environ if variable.startswith("MQ_")]:
        del os.environ[variable]
    # The sizes of buffers depend on the memory limit, and the balancer would move the leaders.
    os.environ.update(MQ_MQTT_PORT=str(MQTT_PORT), MQ_MEMORY_LIMIT=str(4 << 30), MQ_BALANCE_AFTER="3600")
    machine = simulate_machine(seed, False, bug)
    fix_timing(machine)
    for module, constant, value in unscaled_limits:
        setattr(module, constant, value)
    return machine


def trace_lone_message() -> str:
    """Return the trace of one message from its publish until all replicas have its acknowledgement."""
    machine = create_machine(0, "")

    from tests.sim.system.cost.recorder import EventRecorder

    recorder = EventRecorder()
    with tempfile.TemporaryDirectory(dir=find_disk_folder()) as home:
        machine[0].run(send_lone_message(World(*machine, Path(home), 0), recorder.recording()))
    return format_trace(recorder.events)


def measure(names: list[str], seed: int, bug: str) -> dict[str, Profile]:
    """Run each workload in its own process."""
    machine = create_machine(seed, bug)

    from tests.sim.system.cost.recorder import EventRecorder

    def run_workload(index: int, home: Path) -> list[str]:
        machine[2].seed(seed)
        workload = WORKLOADS[names[index]]
        world = World(*machine, home, 0)
        if workload.counted_events is None:
            counter = CallCounter()
            units = machine[0].run(workload.run(world, counter.counting()))
            counts = counter.by_function()
        else:
            recorder = EventRecorder()
            units = machine[0].run(workload.run(world, recorder.recording()))
            counts = recorder.count(workload.counted_events)
        print(json.dumps({key: count / units for key, count in counts.items()}), file=results, flush=True)
        return []

    with tempfile.TemporaryFile("a+") as results:
        if run_seeds(range(len(names)), run_workload, machine[2], find_disk_folder(), 1):
            sys.exit(f"A workload has failed. The numbers above are indexes in {names}.")
        results.seek(0)
        return dict(zip(names, map(json.loads, results), strict=True))


def main() -> int:
    """Return a nonzero exit status if a workload differs too much from its baseline."""
    from brokers.embedded.engine.build_info import BUILD

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--update", action="store_true", help="rewrite the baseline")
    parser.add_argument("--trace", action="store_true", help="print the events of one lone message")
    parser.add_argument("--only", nargs="+", choices=WORKLOADS, help="default: all workloads")
    parser.add_argument("--functions", type=int, default=10, help="number of changed functions to list")
    parser.add_argument("--baseline", type=Path, default=BASELINE_FILE, help="another baseline file")
    parser.add_argument("--seed", type=int, default=0, help="must have almost no effect")
    parser.add_argument("--bug", default="", help="plant a bug from mutations.py")
    options = parser.parse_args()
    if BUILD == "compiled":
        parser.error("calls within the compiled build cannot be counted; unset MQCONSOLE_ENGINE")
    if options.trace:
        print(trace_lone_message(), end="", flush=True)
        os._exit(0)  # The simulated threads never end, and their cleanup needs a running loop.
    names = options.only or list(WORKLOADS)
    if options.update:
        if options.only and options.baseline == BASELINE_FILE:
            parser.error("the committed baseline needs all workloads; leave out --only, or add --baseline")
        write_baseline(options.baseline, profiles := measure(names, options.seed, options.bug))
        for name, profile in profiles.items():
            print(f"{name}: {sum(profile.values()):.1f} {WORKLOADS[name].unit}")
        return 0
    python, recorded = read_baseline(options.baseline)
    if python != PYTHON:
        parser.error(f"the baseline is for {python}, not {PYTHON}; record one with --update --baseline FILE")
    if missing := [name for name in names if name not in recorded]:
        parser.error(f"the baseline lacks {', '.join(missing)}; rewrite it with --update")
    status = 0
    for name, profile in measure(names, options.seed, options.bug).items():
        has_passed, report = compare(name, recorded[name], profile, options.functions, WORKLOADS[name].unit)
        print(report)
        status |= not has_passed
    return status


if __name__ == "__main__":
    fix_set_order("tests.sim.system.cost")
    sys.exit(main())
