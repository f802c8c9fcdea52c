"""Traces of requests, tasks and operations, sent to a local OTLP receiver. Tracing is off without an endpoint."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Generator, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest
from django.test import Client
from django.urls import reverse
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import (
    ExportTraceServiceRequest,
)

from brokers.adapters.interfaces.cluster import Cluster as Port
from brokers.domain.errors import ClusterError, RequestRejected
from brokers.framework.operations import OPERATION_TYPES, runner, worker
from brokers.framework.operations.base import WRITES_CLUSTER, BackgroundOperation, Job, Plan, Step
from brokers.framework.operations.parameters import Parameters
from brokers.framework.operations.results import Cursor, Result
from brokers.framework.ui.operation_dialog import plan_fingerprint
from brokers.models import Cluster, Operation
from brokers.system import trace_context
from brokers.tasks import resume_operations, run_operation
from mqconsole.celery import app
from mqconsole.telemetry import tracing
from tests.console.fakes.cluster import FakeCluster

pytestmark = pytest.mark.slow

PLAN_TOKEN_FORM = {"fingerprint": plan_fingerprint(Plan(basis={"leader": "node1", "term": 3}))}
ROUTE = "POST /clusters/<slug:cluster>/queues/<name:vhost>/<name:name>/failover/"
TRACE_ID = "0af7651916cd43dd8448eb211c80319c"


class SpanCollector:
    """Collects the exported spans."""

    def __init__(self) -> None:
        self.spans: list[Any] = []
        self.service = ""

    def add_export(self, body: bytes) -> None:
        for part in ExportTraceServiceRequest.FromString(body).resource_spans:
            self.service = attributes(part.resource)["service.name"]
            for scope in part.scope_spans:
                self.spans += scope.spans

    def get_span(self, name: str) -> Any:
        matches = [span for span in self.spans if span.name == name]
        assert len(matches) == 1, f"{name}: {[span.name for span in self.spans]}"
        return matches[0]


@pytest.fixture
def span_collector(monkeypatch: pytest.MonkeyPatch) -> Iterator[SpanCollector]:
    """Export traces to a local OTLP/HTTP receiver. All spans have arrived once tracing is stopped."""
    collector = SpanCollector()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            assert self.path == "/v1/traces"
            collector.add_export(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(200)
            self.end_headers()

        def log_message(self, format: str, *args: Any) -> None:
            """Suppress the request log."""

    server = HTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True)
    thread.start()
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
    tracing.start()
    yield collector
    tracing.stop()
    server.shutdown()
    thread.join()
    server.server_close()


def attributes(item: Any) -> dict[str, Any]:
    return {
        attribute.key: getattr(attribute.value, attribute.value.WhichOneof("value"))
        for attribute in item.attributes
    }


class CountParameters(Parameters):
    fails: bool = False


class CountResult(Result):
    counted: int


class CountCursor(Cursor):
    at: int = 0


class CountOperation(BackgroundOperation[CountParameters, CountResult, CountCursor]):
    """Runs three steps. The last one fails if ``fails`` is set."""

    name = "count"
    access = WRITES_CLUSTER
    title = "Count"
    parameter_model = CountParameters
    result_model = CountResult
    cursor_model = CountCursor

    def _build_plan(self, row: Cluster, cluster: Port, params: CountParameters) -> Plan:
        return Plan(lines=("It counts.",))

    def verify_result(self, cluster: Any, params: Any, result: Any) -> list[str]:
        return []

    def steps(self, cluster: Port, job: Job) -> Generator[Step[CountCursor], None, CountResult]:
        for number in range(1, 4):
            if number == 3 and job.params.fails:
                raise RequestRejected("three is too many")
            yield Step(CountCursor(at=number), number, 3, note=f"counted {number}")
        return CountResult(counted=3)

    def summary(self, result: CountResult) -> str:
        return "counted"


@pytest.fixture
def counting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(OPERATION_TYPES, CountOperation.name, CountOperation())


def test_request_and_its_operation_share_one_trace(
    span_collector: SpanCollector, row: Cluster, operator: Client
) -> None:
    url = reverse("failover", args=("local", "/", "hello"))
    parent = f"00-{TRACE_ID}-b7ad6b7169203331-01"
    operator.post(url, PLAN_TOKEN_FORM | {"target": "node2"}, headers={"traceparent": parent})
    tracing.stop()
    request, plan, run = (span_collector.get_span(name) for name in (ROUTE, "plan failover", "run failover"))
    assert request.trace_id.hex() == plan.trace_id.hex() == run.trace_id.hex() == TRACE_ID
    assert plan.parent_span_id == run.parent_span_id == request.span_id
    run_attributes = attributes(run)
    assert run_attributes["operation.kind"] == "failover"
    assert run_attributes["operation.id"] == Operation.objects.get().pk
    assert run_attributes["mqconsole.cluster"] == "local"
    assert attributes(request)["http.response.status_code"] == 302
    assert attributes(request)["url.path"] == url
    assert span_collector.service.startswith("mqconsole-")


@pytest.mark.usefixtures("counting")
def test_steps_are_spans_and_a_failure_sets_the_span_status(
    span_collector: SpanCollector, row: Cluster
) -> None:
    for fails in (False, True):
        params = CountParameters(fails=fails)
        plan = OPERATION_TYPES["count"].plan(row, row.adapter(), params)
        operation = runner.confirm(OPERATION_TYPES["count"], row, Plan(plan.lines, params=params))
        assert worker.run_slice(operation.pk) is False
    tracing.stop()
    good, bad = (span for span in span_collector.spans if span.name == "run count")
    assert [attributes(good)["operation.state"], attributes(bad)["operation.state"]] == ["done", "failed"]
    assert bad.status.code == 2
    assert bad.status.message == "three is too many"
    steps = [
        span for span in span_collector.spans if span.name == "step" and span.parent_span_id == good.span_id
    ]
    notes = [attributes(span).get("note") for span in steps]
    assert notes == ["counted 1", "counted 2", "counted 3", None]


def test_task_continues_the_trace_of_its_request(span_collector: SpanCollector, row: Cluster) -> None:
    headers: dict[str, Any] = {}
    token = trace_context.request_id.set("request-0001")
    with trace_context.span("request"):
        tracing._on_task_publish(headers=headers)
    trace_context.request_id.reset(token)
    observed = []

    @app.task(name="tests.look")
    def look() -> None:
        observed.append((trace_context.request_id.get(), tracing.current_ids()["trace"]))

    look.apply(headers=headers)
    tracing.stop()
    request = span_collector.get_span("request")
    task = span_collector.get_span("task tests.look")
    assert task.trace_id == request.trace_id
    assert task.parent_span_id == request.span_id
    assert observed == [("request-0001", request.trace_id.hex())]
    assert trace_context.request_id.get() == ""


def test_probes_scrapes_and_periodic_tasks_are_not_traced(
    span_collector: SpanCollector, row: Cluster
) -> None:
    for path in ("/healthz", "/metrics"):
        assert Client().get(path).status_code == 200
    resume_operations.apply()
    tracing.stop()
    assert span_collector.spans == []


def test_operation_task_is_traced_without_a_parent(span_collector: SpanCollector, row: Cluster) -> None:
    run_operation.apply((0,))
    tracing.stop()
    assert span_collector.get_span(f"task {worker.TASK_NAME}").parent_span_id == b""


def test_failed_plan_is_an_error_span(span_collector: SpanCollector, row: Cluster, fake: FakeCluster) -> None:
    fake.unavailable_reason = "all nodes are down"
    with pytest.raises(ClusterError):
        OPERATION_TYPES["failover"].plan(row, row.adapter(), {"vhost": "/", "name": "hello", "target": None})
    tracing.stop()
    assert span_collector.get_span("plan failover").status.code == 2


def test_nothing_is_imported_while_no_endpoint_is_set() -> None:
    code = (
        "import sys, django; django.setup(); from mqconsole.telemetry import tracing; import mqconsole.asgi; "
        "assert not tracing.is_enabled(); sys.exit(any(name.startswith('opentelemetry') for name in sys.modules))"
    )
    plain = {name: value for name, value in os.environ.items() if not name.startswith("OTEL_")}
    environment = plain | {"DJANGO_SETTINGS_MODULE": "mqconsole.settings"}
    assert subprocess.run([sys.executable, "-c", code], env=environment, check=False).returncode == 0


@pytest.mark.parametrize("variable", ["OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"])
def test_standard_opentelemetry_variables_control_tracing(
    monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    monkeypatch.setenv(variable, "http://127.0.0.1:4318")
    assert tracing.is_enabled()
    monkeypatch.setenv("OTEL_SDK_DISABLED", "true")
    assert not tracing.is_enabled()
