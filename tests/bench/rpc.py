"""RPC with pika: requests in a durable queue, and replies in the client's exclusive queue.

``python -m tests.bench.rpc PORT QUEUE`` runs the server.
"""

from __future__ import annotations

import subprocess
import sys
import time
from typing import Final
from uuid import uuid4

import pika

from brokers.embedded.supervisor.child import PROJECT_ROOT, terminate_with_parent
from tests.bench.console_load import connect
from tests.bench.load import MeasurementError
from tests.bench.results import Metrics
from tests.bench.workloads import CpuMeter, Trial, Workload, queues_for

BODY: Final = b"x" * 1024


def serve(port: int, queue: str) -> None:
    channel = connect(port).channel()
    channel.basic_qos(prefetch_count=1)
    for delivery, request, body in channel.consume(queue):
        reply = pika.BasicProperties(correlation_id=request.correlation_id)
        channel.basic_publish("", request.reply_to, body, reply)
        channel.basic_ack(delivery.delivery_tag)


def _call_repeatedly(trial: Trial, port: int, queue: str) -> Metrics:
    with connect(port) as connection:
        channel = connection.channel()
        reply_queue = channel.queue_declare("", exclusive=True).method.queue
        replies = channel.consume(reply_queue, auto_ack=True, inactivity_timeout=trial.limits.response_s)

        def call_for(seconds: float) -> int:
            count = 0
            deadline = time.perf_counter() + seconds
            while not count or time.perf_counter() < deadline:
                request = pika.BasicProperties(reply_to=reply_queue, correlation_id=uuid4().hex)
                channel.basic_publish("", queue, BODY, request)
                _, reply, _ = next(replies)
                if reply is None or reply.correlation_id != request.correlation_id:
                    raise MeasurementError(f"request {count + 1:,} has received no reply, or a wrong one")
                count += 1
            return count

        call_for(0)  # The first request waits for the server to start.
        call_for(trial.limits.warmup_s)
        meter = CpuMeter(trial.deployment)
        return meter.metrics(call_for(trial.limits.seconds))


def measure(trial: Trial, *, is_on_leader: bool = False) -> Metrics:
    """Measure the round trips per second of one client that waits for each reply.

    With ``is_on_leader``, the client and the server use the node that leads the queue of the requests.
    """
    deployment = trial.deployment
    nodes = deployment.nodes
    with queues_for(trial, Workload()) as (queue,):
        first = deployment.leader_of(queue) if is_on_leader else trial.first_node(queue)
        is_spread = deployment.is_realistic and not is_on_leader
        server_node = nodes[(first + 1 if is_spread else first) % len(nodes)]
        command = [sys.executable, "-m", __name__, str(server_node.port), queue]
        with subprocess.Popen(command, cwd=PROJECT_ROOT, preexec_fn=terminate_with_parent()) as server:
            try:
                return _call_repeatedly(trial, nodes[first].port, queue)
            finally:
                server.kill()


if __name__ == "__main__":
    serve(int(sys.argv[1]), sys.argv[2])
