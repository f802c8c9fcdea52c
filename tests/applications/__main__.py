"""Run real applications through everyday events, on mqconsole beside RabbitMQ or on any running broker."""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import date
from pathlib import Path

from brokers.embedded.engine import RELEASE
from tests.applications import catalog, report
from tests.applications.clusters import BROKERS
from tests.applications.events import APPLICATION_EVENTS, EVENTS, MACHINE_EVENTS, SHORT_KILL
from tests.applications.fleet import Fleet
from tests.applications.judge import missed_targets, violations
from tests.applications.runner import Outcomes, run_brokers, run_events
from tests.bench.rabbitmq import REFERENCE
from tests.cluster import machines


def parse_options(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.applications", description=__doc__)
    target = parser.add_mutually_exclusive_group()
    target.add_argument(
        "--brokers", nargs="+", choices=BROKERS, default=list(BROKERS), help="clusters to start"
    )
    target.add_argument("--urls", nargs="+", metavar="URL", help="the AMQP URLs of a running broker's nodes")
    work = parser.add_mutually_exclusive_group()
    work.add_argument(
        "--events", nargs="+", choices=(*EVENTS, SHORT_KILL), help="default: all that are possible"
    )
    work.add_argument("--machines", action="store_true", help=f"only the events {', '.join(MACHINE_EVENTS)}")
    work.add_argument(
        "--seconds", type=float, help="with --urls: only send traffic, this long or until Ctrl-C"
    )
    parser.add_argument(
        "--applications", nargs="+", choices=catalog.APPLICATIONS, default=list(catalog.APPLICATIONS)
    )
    parser.add_argument("--out", type=Path, default=Path("reports/applications"), help="for records and logs")
    parser.add_argument(
        "--write-docs", action="store_true", help="replace the tables in docs/reference/applications.md"
    )
    options = parser.parse_args(arguments)
    selections = ("brokers", "urls", "events", "applications")
    if options.write_docs and any(getattr(options, name) != parser.get_default(name) for name in selections):
        parser.error("--write-docs needs the complete run, or --machines")
    if options.seconds is not None and not options.urls:
        parser.error("--seconds needs --urls")
    if options.machines:
        options.events = list(MACHINE_EVENTS)
    options.events = options.events or list(APPLICATION_EVENTS if options.urls else EVENTS)
    if options.urls and not set(options.events) <= set(APPLICATION_EVENTS):
        parser.error(f"with --urls, the possible events are {', '.join(APPLICATION_EVENTS)}")
    if reason := catalog.unavailable_reason(options.applications):
        parser.error(reason)
    if not options.urls and (reason := machines.unavailable_reason()):
        parser.error(reason)
    if not options.urls and "rabbitmq" in options.brokers and not REFERENCE.is_installed:
        parser.error(f"RabbitMQ is not installed: {REFERENCE.install_hint}")
    return options


def run_on_urls(options: argparse.Namespace) -> Outcomes:
    with Fleet(options.urls, options.out, options.applications) as fleet:
        if options.seconds is None:
            return run_events(fleet, options.events)
        print("The applications are running.", file=sys.stderr)
        with suppress(KeyboardInterrupt):
            time.sleep(options.seconds)
        return {"steady-traffic": fleet.finish()}


def list_problems(results: report.Results) -> list[str]:
    """Judge the first broker. The second one, if any, is the reference."""
    judged, *references = results.values()
    return [
        f"{event}: {problem}"
        for event, outcome in judged.items()
        for problem in violations(outcome, references[0][event] if references else None)
        + missed_targets(outcome)
    ]


def write_docs(section: str, tables: str, has_passed: bool) -> None:
    caption = (
        f"mqconsole {RELEASE} (interpreted) and RabbitMQ {REFERENCE.exact_version()}, at the same time on "
        f"{os.cpu_count()} cores, on {date.today()}. The run {'passed' if has_passed else 'failed'}."
    )
    page = report.replace_results(report.PAGE.read_text(encoding="utf-8"), f"{caption}\n\n{tables}", section)
    report.PAGE.write_text(page, encoding="utf-8")


def main(arguments: Sequence[str] | None = None) -> int:
    options = parse_options(arguments)
    if options.urls:
        results = {"broker": run_on_urls(options)}
    else:
        brokers = [broker for broker in BROKERS if broker in options.brokers]
        results = run_brokers(brokers, options.events, options.out, options.applications)
    events = list(next(iter(results.values())))
    machine_events = [event for event in events if event in (*MACHINE_EVENTS, SHORT_KILL)]
    other_events = [event for event in events if event not in machine_events]
    for section, section_events, format_tables in (
        (report.RESULTS, other_events, report.format_table),
        (report.MACHINE_RESULTS, machine_events, report.format_machine_tables),
    ):
        if section_events:
            section_results = report.select_events(results, section_events)
            tables = format_tables(section_results)
            print(tables, end="\n\n")
            if options.write_docs:
                write_docs(section, tables, has_passed=not list_problems(section_results))
    problems = list_problems(results)
    verdict = "failed" if problems else "passed"
    print(*problems, f"The run {verdict}. Records and logs are in {options.out}.", sep="\n")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
