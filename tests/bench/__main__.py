"""``make bench``: measure mqconsole beside RabbitMQ, and write the results into the documentation.

A run replaces the stored results of the rows and sweeps that it measures, and keeps the others. It exits with
status 1 if mqconsole fails in a table row, but not if it misses a target.
"""

from __future__ import annotations

import argparse
import math
import os
import platform
import resource
import signal
import subprocess
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.bench import builds, mqtt, rabbitmq, report, results, runner
from tests.bench.cases import SECTIONS
from tests.bench.workloads import Limits


def parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.bench", description=__doc__)
    add = parser.add_argument
    names = ", ".join(runner.SELECTORS)
    add(
        "--only",
        nargs="+",
        default=[],
        choices=runner.SELECTORS,
        metavar="NAME",
        help=f"any of: {names} (default: all but sweeps and standby)",
    )
    add("--runs", type=int, default=3, help="runs of each table row (default: %(default)s)")
    add("--builds", nargs="+", default=[], choices=results.BUILDS, help="builds of mqconsole (default: both)")
    add(
        "--interpreted-runs",
        type=int,
        default=1,
        metavar="N",
        help="max runs of the interpreted build, if the compiled one is measured too (default: %(default)s)",
    )
    add("--best-case", action="store_true", help="new clusters without a console, and clients on the leaders")
    add(
        "--settle",
        type=float,
        default=Limits.settle_s,
        help="seconds of traffic before a measurement with several queues (default: %(default)s)",
    )
    add(
        "--seconds", type=float, default=Limits.seconds, help="length of a measurement (default: %(default)s)"
    )
    add(
        "--setup-limit", type=float, default=Limits.setup_s, help="seconds for a setup (default: %(default)s)"
    )
    add("--max-point", type=int, default=math.inf, help="omit the points of a sweep above this value")
    add("--standby-scale", type=float, default=1.0, help="factor for the standby rows' rate and queues")
    add("--no-rabbitmq", action="store_true", help="measure only mqconsole")
    add("--output", type=Path, default=report.DOCS, help="for the results (default: docs/reference)")
    add("--render", action="store_true", help="measure nothing; write the pages from the stored results")
    options = parser.parse_args(arguments)
    if options.runs < 1 or options.seconds <= 0:
        parser.error(f"--runs and --seconds must be positive, not {options.runs} and {options.seconds:g}")
    return options


def describe_conditions(limits: Limits, *, has_rabbitmq: bool) -> dict[str, str]:
    git = ["git", "rev-parse", "--short", "HEAD"]
    revision = subprocess.run(git, cwd=PROJECT_ROOT, capture_output=True, text=True).stdout.strip()
    memory_gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    return {
        "Date": datetime.now(UTC).date().isoformat(),
        "Revision": revision or "unknown",
        "Machine": f"{len(os.sched_getaffinity(0))} cores ({platform.machine()}), {memory_gib:.0f} GiB",
        "Python": platform.python_version(),
        "RabbitMQ": rabbitmq.REFERENCE.exact_version() if has_rabbitmq else "not measured",
        "Measurement": f"{limits.seconds:g} s after a warm-up of {limits.warmup_s:.2g} s",
        "Settle phase": f"{limits.settle_s:g} s",
        "Setup limit": f"{limits.setup_s:g} s",
        **({} if limits.standby_scale == 1 else {"Scale of the standby rows": f"{limits.standby_scale:g}"}),
    }


def measure(options: argparse.Namespace, path: Path) -> results.Results:
    """Run the selected steps, and update the results in ``path`` after each."""
    has_rabbitmq = rabbitmq.REFERENCE.is_installed and not options.no_rabbitmq
    if not has_rabbitmq and not options.no_rabbitmq:
        print(f"Measuring without RabbitMQ. To compare, {rabbitmq.REFERENCE.install_hint}.", file=sys.stderr)
    # The generator needs a descriptor for each connection, and so do the brokers, which inherit the limit.
    _, max_descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(max_descriptors, 65_536), max_descriptors))
    limits = Limits(
        options.seconds, options.setup_limit, standby_scale=options.standby_scale, settle_s=options.settle
    )
    brokers = [*builds.select(options.builds), *([results.RABBITMQ] if has_rabbitmq else [])]
    if mqtt.MOSQUITTO_PROGRAM and not options.no_rabbitmq:
        brokers.append(results.MOSQUITTO)
    if results.COMPILED in brokers:
        builds.update_compiled()
    steps = runner.plan(
        options.only,
        options.runs,
        brokers,
        max_point=options.max_point,
        interpreted_runs=options.interpreted_runs,
    )
    stored = results.load(path)
    conditions = describe_conditions(limits, has_rabbitmq=has_rabbitmq)
    return runner.run(
        steps,
        limits,
        conditions,
        lambda new: results.save(results.merge(stored, new), path),
        is_best_case=options.best_case,
    )


def main(arguments: Sequence[str] | None = None) -> int:
    options = parse_arguments(arguments)
    options.output.mkdir(parents=True, exist_ok=True)
    path = options.output / results.RESULTS_FILE
    measured = {} if options.render else measure(options, path)
    stored = results.load(path)
    report.write(stored, options.output)
    shown = stored if options.render else measured
    tables = [
        *(report.render_rows(cases, shown) for cases in SECTIONS.values()),
        report.render_targets(shown),
    ]
    print("", *filter(None, tables), sep="\n\n")
    print(f"\nWrote {path} and the pages in {options.output}")
    rows = [case for cases in SECTIONS.values() for case in cases if case.key in measured]
    return int(any(measured[case.key].error(build) for case in rows for build in results.BUILDS))


if __name__ == "__main__":
    # Clean up as after Ctrl-C, because a frozen node cannot exit with its parent.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sys.exit(main())
