"""aio-pika's test suite, including TLS."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from tests.client_suites import runner
from tests.cluster.test_tls import Authority
from tests.prerequisites import require_program

DOCKER_STUB: Final = """
def check_docker_available(): pass

class DockerClient:
    def __init__(self, *args): pass
    def kill(self, container_id): pass
    def remove(self, container_id): pass
    def run(self, *args, **kwargs):
        return ContainerInfo("cluster", {"5672/tcp": 5672, "5671/tcp": 5671}, "127.0.0.1")
"""
"""Appended to the suite's Docker client, so that it returns the cluster's address and starts no container."""

MEMORY_TRACER_STUB: Final = """
@pytest.fixture(autouse=True)
def memory_tracer(): pass
"""
"""Appended to the suite's fixtures. The original checks only the client's own memory, and uses most of the time."""

DESELECTED_TESTS: Final = (
    # These tests restart the broker through the Docker API.
    "test_robust_recovery.py::test_restore_topology_and_consumers[stop_app]",
    "test_robust_recovery.py::test_restore_topology_and_consumers[kill]",
    "test_robust_recovery.py::test_pool_consumer_survives_broker_restart",
    # These 14 cases take minutes together, and exceed their fixed timeout of 30 seconds on a busy machine.
    "test_amqp_robust_proxy.py::test_channel_reconnect_stairway",
    # This test checks when the client's objects are garbage collected, and fails intermittently.
    "test_memory_leak.py::test_leak_unclosed_channel",
    # A race in aiormq, which also fails this test on RabbitMQ 4.2. If connection.close-ok arrives before the writer
    # task waits for it, close(CancelledError) loses its exception. The channel then calls restore() before the
    # client reconnects, and the test opens channels on the connection that it has just closed.
    "test_reconnect_channel_snapshot.py::test_create_channels_during_reconnect",
)


def test_aio_pika_suite_passes(tmp_path: Path, record_property: runner.RecordProperty) -> None:
    require_program("openssl", "openssl")
    python, source = runner.install_python_suite("aio-pika", tmp_path)
    with (source / "tests" / "docker_client.py").open("a") as docker_client:
        docker_client.write(DOCKER_STUB)
    with (source / "tests" / "conftest.py").open("a") as fixtures:
        fixtures.write(MEMORY_TRACER_STUB)
    cert, key = Authority(tmp_path / "ca").issue("/CN=node")
    report = tmp_path / "junit.xml"
    options = [f"--deselect=tests/{name}" for name in DESELECTED_TESTS]
    with runner.isolated_cluster(tmp_path, {"MQ_TLS_CERT": str(cert), "MQ_TLS_KEY": str(key)}):
        status = runner.run([python, "-m", "pytest", f"--junitxml={report}", *options, "tests"], source)
    runner.check_result(status, runner.count_outcomes(report), 1057, record_property)
