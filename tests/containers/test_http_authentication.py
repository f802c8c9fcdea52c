"""The image with an HTTP authentication backend in another container."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests import auth_service
from tests.auth_service import PASSWORD, path_settings
from tests.containers.podman import Podman
from tests.containers.test_image import READY, api, curl, sign_in
from tests.containers.traffic import Traffic


@pytest.mark.slow
def test_an_external_user_can_use_amqp_the_api_and_the_console(
    podman: Podman, image: str, tmp_path: Path
) -> None:
    source = Path(auth_service.__file__).read_text()
    service = podman.start("auth", image, "-c", source, options=["--entrypoint=python"])
    files = {
        "enabled_plugins": "[rabbitmq_management,rabbitmq_auth_backend_http,rabbitmq_auth_backend_cache].",
        "rabbitmq.conf": "auth_backends.1 = cache\nauth_backends.2 = internal\nauth_cache.cached_backend = http\n"
        f"auth_http.http_method = post\n{path_settings('http://auth:9000')}",
    }
    for name, text in files.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o644)
    mounts = [f"--volume={tmp_path / name}:/etc/rabbitmq/{name}:ro" for name in files]
    broker = podman.start("rabbitmq", image, options=mounts)
    broker.wait_for_log(READY)
    url = f"http://{broker.address()}:15672"
    assert curl(podman, f"{url}/api/overview", "--user", f"ada:{PASSWORD}")[0] == 200, (
        broker.logs() + service.logs()
    )
    assert api(broker, "whoami", f"ada:{PASSWORD}")["tags"] == ["administrator"]
    Traffic(podman, image, ["rabbitmq"], "ada", PASSWORD).wait_for_progress()
    sign_in(podman, url, "ada", PASSWORD, tmp_path / "cookies")

    service.kill()
    assert curl(podman, f"{url}/api/whoami", "--user", f"bob:{PASSWORD}")[0] == 401
    assert api(broker, "whoami")["name"] == "guest"
    assert "auth_http.user_path failed" in broker.logs()
    assert PASSWORD not in broker.logs()
