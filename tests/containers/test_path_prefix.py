"""The image with ``management.path_prefix`` in a mounted rabbitmq.conf."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.containers.podman import Podman
from tests.containers.test_image import curl
from tests.timeouts import until


@pytest.mark.slow
def test_console_and_api_are_served_under_the_prefix(podman: Podman, image: str, tmp_path: Path) -> None:
    config = tmp_path / "rabbitmq.conf"
    cookies = tmp_path / "cookies"
    config.write_text("management.path_prefix = /ops/mq\n")
    config.chmod(0o644)
    try:
        broker = podman.start(
            "prefixed", image, options=("--volume", f"{config}:/etc/rabbitmq/rabbitmq.conf:ro")
        )
        url = f"http://{broker.address()}:15672/ops/mq"
        until(lambda: curl(podman, f"{url}/healthz")[0] == 200, "the console responds")
        browser: tuple[str | Path, ...] = ("--location", "--cookie", cookies, "--cookie-jar", cookies)
        token = re.findall(r'name="csrfmiddlewaretoken" value="(\w+)"', curl(podman, url, *browser)[1])[0]
        fields = f"csrfmiddlewaretoken={token}&username=guest&password=guest"
        page = curl(podman, f"{url}/login/", *browser, "--data", fields)[1]
        assert 'action="/ops/mq/logout/"' in page
        assert re.findall(r'(?:href|src|action|ws-connect)="/(?!ops/mq/)[^"]*', page) == []
        assert curl(podman, f"{url}/static/css/console.css")[0] == 200
        assert curl(podman, f"{url}/api/overview", "--user", "guest:guest")[0] == 200
        broker.exec("mqconsole", "cluster", "health", "serving")
    finally:
        podman.remove_containers()
