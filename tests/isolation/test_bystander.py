"""No attack of one tenant disturbs the node or another tenant."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Final

import pytest

from tests.isolation.catalog import ATTACKS
from tests.isolation.runner import Runner

REPRESENTATIVE_ATTACKS: Final = (
    "web_mqtt.upgrade-host.largest.anonymous",
    "mqtt.connect.abandoned.anonymous",
    "mqtt.subscribe-qos0.unread.subscribe",
    "mqtt.subscribe-retained.most.subscribe",
    "amqp.publish-4mib.abandoned.write",
    "http.shovel-unfinished.most.policymaker",
)


@pytest.fixture(scope="module")
def runner(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Runner]:
    with closing(Runner(tmp_path_factory.mktemp("isolation"))) as runner:
        yield runner


@pytest.mark.parametrize(
    "name",
    [
        *REPRESENTATIVE_ATTACKS,
        *(
            pytest.param(name, marks=pytest.mark.slow)
            for name in ATTACKS
            if name not in REPRESENTATIVE_ATTACKS
        ),
    ],
)
def test_bystander_is_not_disturbed(runner: Runner, name: str) -> None:
    result = runner.run(ATTACKS[name])
    assert not result.failures, str(result)
