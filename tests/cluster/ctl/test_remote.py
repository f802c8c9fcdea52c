"""``rabbitmqctl -n`` from a machine that has only the Erlang cookie."""

from __future__ import annotations

import sys
from pathlib import Path

import pika
import pytest

from tests.cluster.ctl.runner import Ctl
from tests.cluster.harness import free_base_port, free_port
from tests.cluster.stack import RunProcess
from tests.timeouts import WAIT_TIMEOUT_S

COOKIE = "the-cookie-of-this-test"


def test_an_init_job_resets_a_node_and_learns_of_its_messages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ERL_EPMD_PORT", str(free_port()))
    home = tmp_path / "node"
    amqp_port = free_base_port(1)
    job = Ctl(tmp_path / "job")
    server = RunProcess(
        home,
        amqp_port,
        free_port(),
        (sys.executable, "-m", "mqconsole", "cluster", "run"),
        **{"MQ_CONTAINER": "yes", "MQ_NODES": "1", "RABBITMQ_ERLANG_COOKIE": COOKIE},
        **{
            "RABBITMQ_NODENAME": "rabbit@mq1",
            "MQ_CLUSTER_LISTEN": "127.0.0.2",
            "MQ_AMQP_LISTEN": "127.0.0.1",
        },
    )
    remote = f"-q --longnames -n rabbit@127.0.0.2 --erlang-cookie {COOKIE}"
    try:
        job(f"{remote} await_startup")
        parameters = pika.ConnectionParameters("127.0.0.1", amqp_port, stack_timeout=WAIT_TIMEOUT_S)
        with pika.BlockingConnection(parameters) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            channel.queue_declare("orders", durable=True)
            channel.basic_publish("", "orders", b"order")
        assert job(f"{remote} -s list_queues name") == ["orders"]
        assert "without its Erlang cookie" in job.run("-n rabbit@127.0.0.2 stop_app").stderr
        assert "different join secrets" in job.run(f"{remote}-wrong stop_app").stderr

        job(f"{remote} stop_app")
        assert job.run(f"{remote} check_running").code == 69
        assert "holds messages in queue 'orders'" in job.run(f"{remote} reset").stderr
        job(f"{remote} start_app")
        assert job(f"{remote} -s list_queues name") == []
        assert len(list(home.glob("removed-*/node1"))) == 1
    finally:
        code, output = server.interrupt()
    assert code == 0, output
