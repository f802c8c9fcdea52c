"""Decision records have a dated status line, and supersession is linked both ways (docs/internals/decisions.md)."""

from __future__ import annotations

import re
from datetime import date
from pathlib import Path
from typing import Final

from mqconsole import paths

RECORDS: Final = sorted((paths.SOURCE_ROOT / "docs" / "decisions").glob("*.md"))
INVERSE_RELATIONS: Final = {
    "Supersedes": "Superseded by",
    "Superseded by": "Supersedes",
    "Partly supersedes": "Partly superseded by",
    "Partly superseded by": "Partly supersedes",
}
RELATION: Final = re.compile(
    rf" (?P<relation>{'|'.join(INVERSE_RELATIONS)}) \[(?P<number>\d{{4}})\]"
    r"\((?P<target>(?P=number)-[a-z0-9-]+\.md)\)(?: \([^()]+\))?\."
)
# A closing remark cannot contain a link, so that every linked record is checked as a relation.
STATUS: Final = re.compile(
    rf"\*\*Status:\*\* accepted on (?P<date>\d{{4}}-\d\d-\d\d)\.(?:{RELATION.pattern})*(?: [A-Z][a-z ,]+\.)?"
)


def read_status_line(record: Path) -> str:
    return record.read_text(encoding="utf-8").splitlines()[2]


def test_every_record_has_a_dated_status_line() -> None:
    assert RECORDS
    for record in RECORDS:
        status = STATUS.fullmatch(read_status_line(record))
        assert status, (
            f"Line 3 of {record.name} is not a status line. See docs/internals/decisions.md for its form."
        )
        date.fromisoformat(status["date"])


def test_supersession_is_linked_in_both_directions() -> None:
    links = {
        (record.name, match["relation"], match["target"])
        for record in RECORDS
        for match in RELATION.finditer(read_status_line(record))
    }
    required = {(target, INVERSE_RELATIONS[relation], source) for source, relation, target in links}
    assert links
    assert required - links == set()
