"""Check tests/data/schema.txt, or regenerate it with ``--write``."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from tests.schema import sources
from tests.schema.compare import SCHEMA_PATH, Comparison, explain, parse, render
from tests.schema.describe import describe_product, find_undescribed


def check(path: Path = SCHEMA_PATH, released: int = sources.RELEASED_FORMAT, *, write: bool = False) -> str:
    """Return what the developer has to do, or an empty string. An incompatible change is never written."""
    schema = describe_product()
    text = path.read_text() if path.exists() else ""
    committed = parse(text, sources.RENAMED)
    comparison = Comparison(committed, schema, released, NEWEST_FORMAT)
    problems = [*comparison.find_problems(), *find_undescribed(schema)]
    lines = comparison.updated_lines()
    if not problems and write:
        path.write_text(render(lines))
    elif not problems and lines != committed:
        changed = sorted({key for key, _ in lines.items() ^ committed.items()})
        problems = [f"{owner} {name} has a compatible change: only step 4 is left" for owner, name in changed]
    return explain(problems, released) if problems else ""


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--write", action="store_true")
    sys.exit(check(write=parser.parse_args().write) or 0)
