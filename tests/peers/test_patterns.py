"""Every accepted regular expression matches as it does in RabbitMQ's Erlang runtime."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from random import Random

import pytest

from brokers.text.patterns.regex import MATCH_NOTHING, compile_stored
from tests.bench.rabbitmq import REFERENCE
from tests.peers.clients import require_rabbitmq
from tests.timeouts import WAIT_TIMEOUT_S
from tests.unit.test_patterns import random_name, random_pattern, random_syntax

pytestmark = pytest.mark.slow

PROGRAM = """
{ok, Cases} = file:consult("cases"),
Run = fun(Pattern, Name) -> try re:run(Name, Pattern, [{capture, none}]) catch _:_ -> invalid end end,
io:put_chars([[atom_to_list(Run(Pattern, Name)), " "] || {Pattern, Names} <- Cases, Name <- Names]),
halt().
"""


def test_random_expressions_match_as_in_erlang(tmp_path: Path) -> None:
    require_rabbitmq(REFERENCE)
    random = Random(0)
    patterns = [
        *(random_pattern(random) for _ in range(2000)),
        *(random_syntax(random) for _ in range(20_000)),
    ]
    cases = {
        pattern: [random_name(random, "aabA1-:{\n") for _ in range(5)]
        for pattern in patterns
        if compile_stored(pattern) is not MATCH_NOTHING
    }
    with (tmp_path / "cases").open("w") as file:
        for pattern, names in cases.items():
            print(f"{{{[*pattern.encode()]}, {[[*name.encode()] for name in names]}}}.", file=file)
    results = subprocess.check_output(
        ["erl", "-noshell", "-eval", PROGRAM],
        cwd=tmp_path,
        env={**os.environ, "PATH": REFERENCE.search_path},
        text=True,
        timeout=WAIT_TIMEOUT_S,
    ).split()
    pairs = [(pattern, name) for pattern, names in cases.items() for name in names]
    # PCRE rejects a few more expressions, such as lookbehinds of variable length.
    assert results.count("invalid") < len(results) / 50
    assert [
        (pattern, name)
        for (pattern, name), result in zip(pairs, results, strict=True)
        if result != "invalid" and compile_stored(pattern).search(name) != (result == "match")
    ] == []
