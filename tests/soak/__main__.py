"""Run the compiled build for hours with applications and faults, and check for lost jobs and leaks."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from brokers.embedded.supervisor.child import PROJECT_ROOT
from mqconsole.paths import SOURCE_ROOT
from tests.applications.catalog import unavailable_reason
from tests.bench import builds
from tests.soak.report import Report
from tests.soak.run import run


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=120, help="duration of the run (default: 120)")
    parser.add_argument(
        "--output",
        type=Path,
        default=PROJECT_ROOT / "reports" / "soak",
        help="folder for the data file, the report and both sites (default: reports/soak)",
    )
    parser.add_argument("--report-only", action="store_true", help="evaluate the existing data file")
    parser.add_argument("--publish", action="store_true", help="also update docs/internals/soak-test.md")
    options = parser.parse_args()
    if options.minutes <= 0:
        parser.error(f"--minutes must be positive, not {options.minutes:g}")
    data_file = options.output.resolve() / "samples.jsonl"
    if not options.report_only:
        if reason := unavailable_reason():
            parser.error(reason)
        builds.update_compiled()
        data_file.parent.mkdir(parents=True, exist_ok=True)
        run(options.minutes * 60, data_file)
    report = Report(data_file)
    report.write(data_file.parent)
    if options.publish:
        report.write(SOURCE_ROOT / "docs" / "internals")
    print(report.render())
    return 1 if report.problems() else 0


if __name__ == "__main__":
    sys.exit(main())
