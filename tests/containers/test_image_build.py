"""``make image``."""

from __future__ import annotations

import json
import shlex

import pytest

from brokers.embedded.engine import RELEASE
from mqconsole.paths import SOURCE_ROOT
from tests.containers import images
from tests.containers.podman import Podman, execute
from tests.prerequisites import require_program

pytestmark = pytest.mark.slow


def test_make_image_builds_the_image_with_its_health_check_and_version(podman: Podman) -> None:
    require_program("make", "make")
    images.product_image()  # Its layers are reused.
    # Like every build, this one needs the host's network.
    engine = shlex.join(podman.command[len(podman.enter_namespace) :])
    arguments = shlex.join([*images.build_options(images.base_image()), *images.ca_bundle_options()])
    variables = ["IMAGE=made", f"CONTAINER_ENGINE={engine}", f"IMAGE_ARGS={arguments}"]
    execute(
        ["make", "-C", SOURCE_ROOT, "image", *variables], env=podman.env, timeout_s=images.BUILD_TIMEOUT_S
    )
    (details,) = json.loads(podman.output("image", "inspect", "made"))
    assert details["Healthcheck"]["Test"] == ["CMD", "mqconsole-health", "serving"]
    assert details["Labels"]["org.opencontainers.image.version"] == RELEASE
    assert RELEASE in podman.output("run", "--rm", "--network=none", "made", "mqconsole", "--version")
