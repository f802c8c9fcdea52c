"""The declaration in docs/internals/developing-statistics.md reaches every interface without further changes."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from typing import Final

import pytest

from mqconsole import paths

GUIDE: Final = paths.SOURCE_ROOT / "docs" / "internals" / "developing-statistics.md"
PROGRAM: Final = """
import importlib.util, json, sys

name = "brokers.embedded.engine.control.rows"
spec = importlib.util.find_spec(name)
anchor = "    @property\\n    def key(self)"
source = spec.loader.get_source(name).replace(anchor, sys.stdin.read() + anchor)
sys.modules[name] = rows = importlib.util.module_from_spec(spec)
exec(compile(source, spec.origin, "exec"), vars(rows))

import django
django.setup()
from brokers.domain.types import Queue
from brokers.embedded.http_api import projection
from brokers.embedded.http_api.prometheus.exposition import RABBITMQ_PREFIX, Exposition
from brokers.embedded.http_api.prometheus.queues import QUEUE_FAMILIES
from monitoring.timeseries import live
from monitoring.timeseries.views.subject_charts import QUEUE_CHARTS
from mqconsole.api.views import _queue_detail

queue = Queue.from_status(rows.Queue.from_wire(rows.Queue("/", "q", leader="node1", withheld=7).to_wire()))
exposition = Exposition()
exposition.add(RABBITMQ_PREFIX, QUEUE_FAMILIES["queue_metrics"], [(queue, {})])
samples = {sample.name: sample.value for family in exposition.collect() for sample in family.samples}
print(json.dumps({
    "REST API": _queue_detail(queue).withheld,
    "management API and tools": projection.queue_statistics(queue)["messages_withheld"],
    "Prometheus": samples["mqconsole_queue_messages_withheld"],
    "history": live.queue_values(queue, 1)["withheld"],
    "cluster history": live.compute_metrics([], [queue])[live.CLUSTER]["withheld"],
    "has a chart": ("withheld",) in QUEUE_CHARTS,
}))
"""


@pytest.mark.slow
def test_declared_statistic_reaches_all_interfaces() -> None:
    declaration = re.findall(r"```python\n(.*?) *```", GUIDE.read_text(), re.DOTALL)[0]
    result = subprocess.run(
        [sys.executable, "-c", PROGRAM], input=declaration, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stderr
    values = json.loads(result.stdout)
    assert values.pop("has a chart")
    assert values == dict.fromkeys(values, 7)
