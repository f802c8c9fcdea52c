"""Fixtures for tests that run containers. See docs/internals/testing.md."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.containers import images
from tests.containers.compose import docker_api
from tests.containers.podman import Podman, isolated_podman, require_podman


@pytest.fixture(scope="module")
def podman() -> Iterator[Podman]:
    """A Podman installation for one test file. Its containers, volumes and networks are removed with it."""
    require_podman()
    with isolated_podman(images.image_store()) as installation:
        yield installation


@pytest.fixture(scope="module")
def image(podman: Podman) -> str:
    """The product image, built from this checkout and named ``mqconsole``."""
    return podman.derive(images.product_image(), "mqconsole")


@pytest.fixture(scope="module")
def postgres_image(podman: Podman) -> str:
    """A stand-in for the official PostgreSQL image, with that image's name."""
    return podman.derive(images.stand_in("postgres"), "localhost/postgres:15")


@pytest.fixture(scope="module")
def docker_host(podman: Podman) -> Iterator[str]:
    """The ``DOCKER_HOST`` of ``podman``, for ``Compose``."""
    with docker_api(podman) as address:
        yield address
