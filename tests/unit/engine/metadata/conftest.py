from __future__ import annotations

import pytest

from tests.unit.engine.metadata.support import MetadataReplica, TopologyClient


@pytest.fixture
def cluster() -> MetadataReplica:
    return MetadataReplica()


@pytest.fixture
def client(cluster: MetadataReplica) -> TopologyClient:
    return cluster.client()
