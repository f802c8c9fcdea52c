"""The rate at which a shovel with default settings moves a backlog between two quorum queues."""

from __future__ import annotations

import json
import time
from typing import Final

from brokers.embedded.engine.control import api
from tests.bench.load import MeasurementError
from tests.bench.results import Metrics
from tests.bench.workloads import CpuMeter, Trial, fill

MESSAGES_PER_SECOND_OF_LIMIT: Final = 20_000


def measure(trial: Trial) -> Metrics:
    deployment = trial.deployment
    total = int(MESSAGES_PER_SECOND_OF_LIMIT * trial.limits.seconds)
    with trial.temporary_queues(2, {}) as (source, destination):
        fill(trial, source, total, 1024)
        value = {"src-uri": "amqp://", "src-queue": source, "dest-uri": "amqp://", "dest-queue": destination}
        if deployment.cluster is not None:
            deployment.cluster.control.send(api.SetParameter(component="shovel", name=source, value=value))
        if deployment.rabbit is not None:
            deployment.rabbit.control(0, "set_parameter", "shovel", source, json.dumps(value))
        before = trial.count_ready(destination)
        meter = CpuMeter(deployment)
        while (moved := trial.count_ready(destination)) < total:
            trial.check_setup_time(moved, total, "messages moved")
            time.sleep(0.05)
        metrics = meter.metrics(total - before)
        if moved != total:
            raise MeasurementError(f"the shovel moved {moved:,} messages instead of {total:,}")
        if deployment.cluster is not None:
            deployment.cluster.control.send(api.DeleteParameter(component="shovel", name=source))
        if deployment.rabbit is not None:
            deployment.rabbit.control(0, "clear_parameter", "shovel", source)
    return metrics
