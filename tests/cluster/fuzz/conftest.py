from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.cluster.fuzz.target import Target
from tests.cluster.stack import Stack


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    home = tmp_path_factory.mktemp("fuzz") / "home"
    with (
        closing(Stack(home, MQ_API_RATE="1000000", MQ_PROOF_SECONDS="3600")) as stack,
        closing(Target(stack)) as target,
    ):
        yield target
