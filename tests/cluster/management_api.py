"""Serves the management HTTP API of a test cluster."""

from __future__ import annotations

import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import httpx
import uvicorn
import uvloop

from brokers.embedded.http_api.asgi import ManagementApp
from brokers.embedded.http_api.gateway import Gateway
from brokers.embedded.supervisor import http_api
from brokers.embedded.supervisor.child import terminate_with_parent
from tests.cluster.harness import Cluster
from tests.timeouts import WAIT_TIMEOUT_S


@contextmanager
def management_api(cluster: Cluster, node: str = "node1") -> Iterator[httpx.Client]:
    """Serve the API of ``node``, and yield a client for ``/api/`` that authenticates as guest."""
    gateway = Gateway(lambda: cluster.control, node)
    app = ManagementApp(gateway)
    server = uvicorn.Server(uvicorn.Config(app, lifespan="off", ws="none", log_config=None))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/api/"
        # Server.run() of uvicorn 0.35 would change the event loop policy for all later tests.
        thread = threading.Thread(target=uvloop.run, args=(server.serve([listener]),))
        thread.start()
        try:
            with httpx.Client(
                base_url=url, auth=("guest", "guest"), timeout=WAIT_TIMEOUT_S, trust_env=False
            ) as client:
                yield client
        finally:
            server.should_exit = True
            thread.join()
            gateway.close()


@contextmanager
def running_api(cluster: Cluster) -> Iterator[httpx.Client]:
    """Run the process as the supervisor does, and yield a client that authenticates as guest."""
    spec = http_api.process_spec(cluster.config)
    with subprocess.Popen(
        spec.argv, cwd=spec.cwd, env=spec.environment(), preexec_fn=terminate_with_parent()
    ) as process:
        try:
            cluster.wait_for(lambda: http_api.is_listening(cluster.config), "the API listens")
            with httpx.Client(
                auth=("guest", "guest"),
                timeout=WAIT_TIMEOUT_S,
                trust_env=False,
                verify=False,  # noqa: S501  the test certificate names no host
            ) as client:
                yield client
        finally:
            process.terminate()
    assert process.returncode == 0
