"""A short run of ``random_programs``. Longer runs are started from the command line."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.cluster.harness import Cluster
from tests.cluster.random_programs import ProgramRunner, run

pytestmark = pytest.mark.slow


def test_random_client_and_operator_actions_do_not_harm_nodes(make_cluster: Callable[..., Cluster]) -> None:
    run(ProgramRunner(make_cluster().start()), 1, count=5)
