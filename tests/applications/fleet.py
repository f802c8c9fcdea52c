"""Runs the applications against any broker, of which it needs only the URLs."""

from __future__ import annotations

import json
import os
import re
import secrets
import signal
import subprocess
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Final, Self
from urllib.parse import urlsplit

import pika
from pika.exceptions import ChannelClosedByBroker

from brokers.embedded.supervisor.child import PROJECT_ROOT, terminate_with_parent
from tests.applications import judge
from tests.applications.catalog import ALL_APPLICATIONS, APPLICATIONS
from tests.applications.dependency import Dependency, WorkerId
from tests.applications.judge import Outcome, Period, VoidRun
from tests.applications.records import PRODUCER, Kind, Record, RecordReader, append
from tests.timeouts import WAIT_TIMEOUT_S

JOB_TYPES: Final = ("plain", "delayed", "plain", "retried", "plain", "result")
"""An application whose framework has no delays or no results runs these types like plain jobs."""
JOB_ID: Final = re.compile(rb"job-[0-9a-f]+-\d+-[a-z]+")
JOB_INTERVAL_S: Final = 0.5
DELAY_S: Final = 2
MAX_UNPUBLISHED_JOBS: Final = 3
"""The steady traffic skips a producer that is this far behind."""
POLL_INTERVAL_S: Final = 0.2
SETTLE_TIMEOUT_S: Final = 90.0
QUIET_S: Final = 2.0
"""AMQP does not confirm an acknowledgment. It is assumed to be stored after this time."""


def worker_name(number: int) -> str:
    return f"worker{number}"


class Fleet:
    """A context manager that runs each application with steady traffic. Records and logs are in ``folder``.

    An application has one worker for each URL, which stays with that URL, and one producer, which fails over.
    """

    def __init__(
        self,
        urls: Sequence[str],
        folder: Path,
        names: Iterable[str] = APPLICATIONS,
        interval_s: float = JOB_INTERVAL_S,
    ) -> None:
        self._interval_s = interval_s
        self._avoided_url: str | None = None
        self.urls = list(urls)
        """A change applies to the processes that start afterwards."""
        self.names = list(names)
        self.folder = folder.absolute()
        self.settle_timeout_s = SETTLE_TIMEOUT_S
        self._reader = RecordReader(self.folder / "records.jsonl")
        self._processes: dict[WorkerId, subprocess.Popen[bytes]] = {}
        self._job_types: Sequence[str] = JOB_TYPES
        self._run_id = secrets.token_hex(2)
        self._job_numbers = count()
        self._requested: Counter[str] = Counter()
        self.due_at: dict[str, float] = {}
        """The Unix time at which each job should run, whether or not its producer has published it."""
        self.override_job: Callable[[str], Mapping[str, str]] = lambda job: {}
        """Returns the fields to replace in the job that has this ID."""
        self.abandoned_jobs: set[str] = set()
        self._traffic_lock = threading.RLock()
        self._closed = threading.Event()

    def __enter__(self) -> Self:
        self.folder.mkdir(parents=True, exist_ok=True)
        self._reader.path.write_bytes(b"")
        with ExitStack() as stack:
            # The path of a Unix socket is limited to 107 bytes, which ``folder`` may exceed.
            sockets = stack.enter_context(tempfile.TemporaryDirectory(prefix="applications-"))
            self.dependency = stack.enter_context(Dependency(f"{sockets}/dependency"))
            threading.Thread(target=self.dependency.serve_forever, daemon=True).start()
            stack.callback(self.dependency.shutdown)
            stack.callback(self._close)
            # One worker declares the queues, so that the others do not race to create them.
            self.start(self.workers[:1])
            self.start([*self.workers[1:], PRODUCER])
            threading.Thread(target=self._send_traffic, daemon=True).start()
            self._cleanup = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def _close(self) -> None:
        self._closed.set()
        for process in self._processes.values():
            _kill(process)
        self.dependency.release()

    # Processes

    @property
    def workers(self) -> list[str]:
        """The names of each application's workers, in the order of ``urls``."""
        return [worker_name(number) for number in range(len(self.urls))]

    def start(self, processes: Sequence[str]) -> None:
        """Start these processes of every application, and wait until they are ready."""
        since = time.time()
        ids = {(name, process) for name in self.names for process in processes}
        for name, process in ids:
            self._processes[name, process] = self._spawn(name, process)
        self.require(
            lambda: (
                ids - {(record.application, record.process) for record in self.records("ready", since=since)}
            ),
            "processes are not ready",
        )

    def _spawn(self, name: str, process: str) -> subprocess.Popen[bytes]:
        application = ALL_APPLICATIONS[name]
        if process == PRODUCER:
            urls = [url for url in self.urls if url != self._avoided_url]
            first = self.names.index(name) % len(urls)
            command = application.producer
            urls = urls[first:] + urls[:first]
        else:
            command = application.worker or (*application.producer, "worker")
            urls = [self.urls[self.workers.index(process)]]
        # Celery would load the console's Django settings, and prefer its broker.
        inherited = {
            key: value for key, value in os.environ.items() if not key.startswith(("DJANGO_", "CELERY_"))
        }
        with (self.folder / f"{name}-{process}.log").open("ab") as log:
            return subprocess.Popen(
                [word.replace("{process}", process) for word in command],
                cwd=PROJECT_ROOT,
                env={
                    **inherited,
                    "APPLICATION": name,
                    "PROCESS": process,
                    "BROKER_URLS": " ".join(map(_with_vhost, urls)),
                    "RECORDS": str(self._reader.path),
                    "DEPENDENCY": self.dependency.path,
                },
                stdin=subprocess.PIPE if process == PRODUCER else subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                preexec_fn=terminate_with_parent(),
            )

    def kill(self, worker: str) -> None:
        for name in self.names:
            _kill(self._processes.pop((name, worker)))

    def stop(self, processes: Sequence[str]) -> None:
        """Send SIGTERM to these processes of every application, let the held jobs end, and wait for the exits."""
        stopping = {key: self._processes.pop(key) for key in list(self._processes) if key[1] in processes}
        try:
            for process in stopping.values():
                process.terminate()
            time.sleep(QUIET_S)  # The shutdown starts while the jobs are running.
            self.dependency.release()
            self.require(
                lambda: [key for key, process in stopping.items() if process.poll() is None],
                "processes did not stop",
            )
        finally:
            for process in stopping.values():
                _kill(process)

    def move_producers(self, urls: Sequence[str]) -> None:
        """Restart the producers with other URLs, as in a migration."""
        self.urls = list(urls)
        self.restart_producers()

    def restart_producers(self, avoided_url: str | None = None) -> None:
        """Restart the producers, which from now on use all URLs other than ``avoided_url``."""
        self._avoided_url = avoided_url
        with self.traffic():
            self.wait_until_published()
            self.require(self._unanswered_calls, "results are missing")
            self.stop([PRODUCER])
            self.start([PRODUCER])

    def move_workers(self, urls: Sequence[str]) -> None:
        """Replace the workers with one for each of the other URLs."""
        self.stop([process for _, process in self._processes if process != PRODUCER])
        self.urls = list(urls)
        self.start(self.workers[:1])
        self.start(self.workers[1:])

    # Jobs

    def submit(self, name: str, job_type: str = "plain", size_bytes: int = 100, delay_s: int = 0) -> None:
        """Pass a job to an application's producer."""
        with self._traffic_lock:
            job_id = f"job-{self._run_id}-{next(self._job_numbers)}-{job_type}"
            self.due_at[job_id] = time.time() + delay_s
            job = {
                "id": job_id,
                "delay_s": DELAY_S if job_type == "delayed" else delay_s,
                "has_result": job_type == "result",
                "payload": "x" * size_bytes,
                **self.override_job(job_id),
            }
            pipe = self._processes[name, PRODUCER].stdin
            assert pipe is not None
            self._requested[name] += 1
            with suppress(BrokenPipeError):  # The next wait reports that the producer has exited.
                pipe.write(json.dumps(job).encode() + b"\n")
                pipe.flush()

    @contextmanager
    def traffic(self, *job_types: str, interval_s: float | None = None) -> Iterator[None]:
        """Limit the steady traffic to these types of jobs. Without any, suspend it."""
        with self._traffic_lock:
            previous = self._job_types, self._interval_s
            self._job_types = job_types
            self._interval_s = interval_s or self._interval_s
        try:
            yield
        finally:
            self._job_types, self._interval_s = previous

    def _send_traffic(self) -> None:
        while not self._closed.wait(self._interval_s):
            with self._traffic_lock:
                job_types = self._job_types
                unpublished = self._unpublished()
                for name in self.names:
                    if job_types and unpublished[name] < MAX_UNPUBLISHED_JOBS:
                        self.submit(name, job_types[self._requested[name] % len(job_types)])

    def hold(self, workers: Iterable[str], *, is_saturating: bool = False) -> None:
        """Return when each worker runs exactly one job, or as many as it can, until ``dependency.release()``."""
        counts = {name: ALL_APPLICATIONS[name].concurrency if is_saturating else 1 for name in self.names}
        self.dependency.hold({(name, worker): counts[name] for worker in workers for name in self.names})

        def feed_workers() -> list[WorkerId]:
            awaited = self.dependency.awaited_workers()
            unpublished = self._unpublished()
            for name in {name for name, _ in awaited if not unpublished[name]}:
                for _ in range(counts[name]):
                    self.submit(name)
            return awaited

        self.require(feed_workers, "workers received no job")

    def collect_parked(self) -> None:
        """Consume the applications' error queues, and record their jobs."""
        with pika.BlockingConnection(
            [pika.URLParameters(_with_vhost(url)) for url in self.urls]
        ) as connection:
            for name in self.names:
                if (queue := ALL_APPLICATIONS[name].error_queue) is None:
                    continue
                channel = connection.channel()
                try:
                    for _ in range(channel.queue_declare(queue, passive=True).method.message_count):
                        if not (message := channel.basic_get(queue))[0]:
                            break
                        job = JOB_ID.findall(message[2])[0].decode()
                        append(self._reader.path, Record(name, "operator", "parked", job))
                        channel.basic_ack(message[0].delivery_tag)
                except ChannelClosedByBroker as error:
                    if error.reply_code != pika.spec.NOT_FOUND:  # MassTransit declares it at the first fault.
                        raise

    # Observation

    def records(self, *kinds: Kind, since: float = 0.0) -> list[Record]:
        """Return the records of these kinds, or of all kinds, from the Unix time ``since``."""
        return [
            record
            for record in self._reader.read()
            if record.at >= since and (not kinds or record.kind in kinds)
        ]

    def _unpublished(self) -> Counter[str]:
        with self._traffic_lock:
            return self._requested - Counter(
                record.application for record in self.records("submitted", "unconfirmed")
            )

    def _unanswered_calls(self) -> list[str]:
        jobs = judge.count_by_job(self.records("called", "answered"))
        return [name for name, job in jobs.items() if judge.is_owed(job) and name not in self.abandoned_jobs]

    def _owed_jobs(self) -> set[str]:
        jobs = judge.count_by_job(self.records())
        return {name for name, job in jobs.items() if judge.is_owed(job)} - self.abandoned_jobs

    def wait[T](self, list_missing: Callable[[], Collection[T]], timeout_s: float) -> Collection[T]:
        """Poll until ``list_missing`` returns nothing, or until the timeout. Return its last result."""
        deadline = time.monotonic() + timeout_s
        while True:
            if exited := [key for key, process in self._processes.items() if process.poll() is not None]:
                raise VoidRun(f"processes have exited: {exited}; see their logs in {self.folder}")
            if not (missing := list_missing()) or time.monotonic() > deadline:
                return missing
            time.sleep(POLL_INTERVAL_S)

    def require(self, list_missing: Callable[[], Collection[object]], problem: str) -> None:
        """Like ``wait``, but raise ``VoidRun`` on timeout."""
        if missing := self.wait(list_missing, WAIT_TIMEOUT_S):
            raise VoidRun(f"{problem}: {missing}")

    def wait_until_published(self) -> None:
        self.require(self._unpublished, "producers are blocked")

    def wait_until_quiet(self) -> None:
        """With the traffic suspended, wait until only held jobs are running."""
        self.wait_until_published()
        self.require(lambda: self.records(since=time.time() - QUIET_S)[:1], "jobs keep running")

    def settle(self) -> None:
        """Wait until every job has ended. After ``settle_timeout_s``, stop waiting for the remaining jobs."""
        with self.traffic():
            self.wait_until_published()
            deadline = time.monotonic() + self.settle_timeout_s
            while (owed := self.wait(self._owed_jobs, 2 * DELAY_S)) and time.monotonic() < deadline:
                self.collect_parked()
            self.abandoned_jobs.update(owed)

    def finish(self) -> Outcome:
        """End the traffic, wait for the remaining jobs and their repetitions, and count the whole run."""
        self._job_types = ()
        self.settle()
        self.wait_until_quiet()
        self.collect_parked()
        return judge.evaluate(self.records(), self.names, Period())


def _with_vhost(url: str) -> str:
    """Name the default virtual host, because the frameworks interpret an empty path differently."""
    parts = urlsplit(url)
    return url if parts.path.strip("/") else parts._replace(path="/%2F").geturl()


def _kill(process: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):  # The process group has already exited.
        os.killpg(process.pid, signal.SIGKILL)
    process.wait(WAIT_TIMEOUT_S)
