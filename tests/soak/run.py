"""Runs both sites under their supervisors, injects the faults, and appends the measurements to a data file."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, suppress
from dataclasses import asdict
from itertools import cycle
from pathlib import Path
from typing import Any, Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.core.memory import FULL_SIZE_LIMIT_BYTES
from brokers.embedded.engine.processes import node_name
from brokers.embedded.supervisor.child import PROJECT_ROOT
from brokers.features.demo import shop
from mqconsole.paths import SOURCE_ROOT
from tests.applications.fleet import Fleet
from tests.bench import builds
from tests.bench.processes import descendants
from tests.bench.rawclient import RawClient
from tests.bench.results import COMPILED
from tests.cluster.harness import free_base_port, free_port, remove_home
from tests.cluster.stack import RunProcess, Stack, SupervisedCluster
from tests.cluster.traffic import Traffic
from tests.soak.applications import JOB_INTERVAL_S, Applications
from tests.soak.workload import Churn

SAMPLE_INTERVAL_S: Final = 10.0
FAULT_INTERVAL_S: Final = 120.0
WARM_UP_S: Final = 300.0
"""The time before the first fault. It is a part of the first quarter, which is not judged."""
RECOVERY_S: Final = 30.0
"""The time from the end of a fault to the applications' next event."""
FREEZE_S: Final = 8.0
FAULTS: Final = (
    ("kill", "node2"),
    ("freeze", "node1"),
    ("kill", "node3"),
    ("freeze", "standby node1"),
    ("kill", "node2"),
    ("freeze", "archiver"),
    ("freeze", "node3"),
    ("freeze", "web"),
)
KILLED: Final = frozenset(name for action, name in FAULTS if action == "kill")
"""A restart hides a leak, so all other processes must live for the entire run."""
HELPERS: Final = frozenset({"celery_app", "engine.management.reading", "standby engine.management.reading"})
"""These exit by design: the demo's Celery application after a lost connection, and an idle or starved reader."""
HISTORY_RETENTION_MS: Final = 60_000
BACKLOG_TTL_MS: Final = 300_000
NODE_MEMORY_LIMIT_BYTES: Final = FULL_SIZE_LIMIT_BYTES * 3 // 8
"""Scales the log cache to 24 MiB, which the load always fills. A varying cache would hide or mimic a leak."""
VERIFIED_QUEUE: Final = "soak.verified"
SEGMENT_FILE_PATTERN: Final = re.compile(r"/log/\d+\.")
MANAGE: Final = (sys.executable, str(SOURCE_ROOT / "manage.py"))


def _process_name(home: Path, pid: int) -> str:
    """Return the name of a node, of a service forked from the preloader, or of the module that ``pid`` runs."""
    name = node_name(home, pid) or Path(f"/proc/{pid}/comm").read_text().strip()
    arguments = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
    if name.startswith("python") and "-m" in arguments:
        return re.sub(r"^(brokers\.embedded|brokers|mqconsole)\.", "", arguments[arguments.index("-m") + 1])
    if name.startswith("python"):
        return next((Path(argument).stem for argument in arguments if argument.endswith(".py")), name)
    return name


def _measure_process(pid: int) -> dict[str, float]:
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    # Mapped files are omitted, because the kernel can drop them. A zombie has no memory fields.
    memory_kb = sum(int(status.get(field, "0").split()[0]) for field in ("RssAnon", "VmSwap"))
    targets = []
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # It was closed after it was listed.
            targets.append(str(descriptor.readlink()))
    # A node caches these, and their number rises and falls too slowly to level off in one run.
    segment_files = sum(SEGMENT_FILE_PATTERN.search(target) is not None for target in targets)
    return {
        "memory": memory_kb * 1024 / 1e6,
        "descriptors": len(targets) - segment_files,
        "threads": int(status["Threads"]),
        "segment files": segment_files,
    }


def _disk_mb(paths: Iterable[Path]) -> float:
    total = 0
    for path in paths:
        with suppress(FileNotFoundError):  # The file was deleted after it was listed.
            total += path.stat().st_blocks * 512
    return total / 1e6


def _files(folder: Path) -> list[Path]:
    # Unlike rglob, os.walk skips a folder that is deleted meanwhile.
    return [Path(parent, name) for parent, _, names in os.walk(folder) for name in names]


class Soak:
    """A primary with three nodes, the console, the archive and the demo, and a standby with one node."""

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        engine = builds.environment(COMPILED) | {"MQ_MEMORY_LIMIT": str(NODE_MEMORY_LIMIT_BYTES)}
        self.mqtt_port = free_base_port(3)
        self.stack = stack = Stack(
            directory / "primary", (*MANAGE, "run"), MQ_MQTT_PORT=str(self.mqtt_port), **engine
        )
        cleanup.callback(stack.close)
        home = directory / "standby"
        port = free_base_port(1)
        self.standby = SupervisedCluster(home, 1, base=port)
        standby = RunProcess(home, port, free_port(), (*MANAGE, "cluster", "run"), MQ_NODES="1", **engine)
        cleanup.callback(remove_home, home)
        cleanup.callback(standby.interrupt)
        self.standby.wait_for_quorum()
        self._sites = {"": (stack.cluster, stack.run), "standby ": (self.standby, standby)}
        for cluster, _ in self._sites.values():
            # The homes are deleted at the end, but only their logs can explain a series that grows.
            logs = cluster.config.home / "logs"
            kept_logs = directory / f"{cluster.config.home.name}-logs"
            cleanup.callback(shutil.copytree, logs, kept_logs, dirs_exist_ok=True)
            for name in cluster.names:
                builds.verify(cluster.control, name, COMPILED)
        control = stack.cluster.control
        self.standby.control.send(api.StandbyFollow(control.send(api.StandbyInvite()).invitation))
        self._manage("archive", "on", "--keep-days", "1", "--base-hours", "1")
        self._manage("demo", "start")
        self._limit_stored_messages()

    def _limit_stored_messages(self) -> None:
        """Limit the history and the demo's backlogs, whose own limits take days to reach, to a few minutes."""
        call = self.stack.cluster.control.call
        history = {"retention-ms": HISTORY_RETENTION_MS}
        policy = {"name": "soak", "pattern": ".*", "apply_to": "queues", "priority": -1}
        for vhost in ("/", shop.VHOST):
            call("set_policy", {**policy, "vhost": vhost, "definition": history})
        policy["vhost"] = shop.VHOST
        call("set_operator_policy", {**policy, "definition": {"message-ttl": BACKLOG_TTL_MS}})
        for queue in call("snapshot")["queues"]:  # Earlier messages have no TTL, and would stay at the head.
            if queue["vhost"] == shop.VHOST and queue["type"] == "quorum":
                call("purge_queue", {"vhost": shop.VHOST, "name": queue["name"]})
        # Only one policy applies to a queue, so the demo's own policies must limit the history too.
        for name, definition in (
            (shop.SHIPPING, shop.SHIPPING_POLICY),
            (shop.RECEIPTS, shop.RECEIPTS_POLICY),
        ):
            policy |= {"name": f"soak-{name}", "pattern": f"^{name}$", "priority": 1}
            call("set_policy", {**policy, "definition": {**definition, **history}})

    def _manage(self, *arguments: str) -> str:
        inherited = {key: value for key, value in os.environ.items() if not key.startswith("MQ_")}
        env = {**inherited, "MQ_HOME": str(self.stack.home)}
        return subprocess.check_output([*MANAGE, *arguments], env=env, text=True)

    def processes(self) -> dict[str, list[int]]:
        """Return the PIDs by service. A service's own process precedes its children."""
        pids = defaultdict(list)
        for prefix, (cluster, supervisor) in self._sites.items():
            pids[f"{prefix}supervisor"].append(supervisor.process.pid)
            for pid in descendants(supervisor.process.pid):
                with suppress(FileNotFoundError, ProcessLookupError):  # The process has exited.
                    name = _process_name(cluster.config.home, pid)
                    pids[prefix + name].append(pid)
        return dict(pids)

    def sample(self) -> dict[str, Any]:
        """Return each service's PID, and the values by "metric/subject". Sizes are in MB."""
        values = defaultdict[str, float](float)
        processes = self.processes()
        for name, pids in processes.items():
            for pid in pids:
                with suppress(FileNotFoundError, ProcessLookupError, PermissionError):  # It has exited.
                    for metric, value in _measure_process(pid).items():
                        values[f"{metric}/{name}"] += value
        for prefix, (cluster, _) in self._sites.items():
            for name in cluster.names:
                values[f"raft log/{prefix}{name}"] = _disk_mb(_files(cluster.config.data_dir(name)))
            logs = cluster.config.home / "logs"
            largest = max(_disk_mb(logs.glob(f"{log.name}*")) for log in logs.glob("*.log"))
            values[f"text log/{prefix}largest"] = largest
        values["archive/primary"] = _disk_mb(_files(self.stack.home / "backups"))
        values["database/primary"] = _disk_mb(self.stack.home.glob("console.sqlite3*"))
        return {
            "pids": {name: pids[0] for name, pids in processes.items()},
            "values": {series: round(value, 2) for series, value in values.items()},
        }

    def inject(self, action: str, name: str) -> None:
        """Kill or freeze a service. The supervisor restarts a killed one."""
        pid = self.processes()[name][0]
        if action == "kill":
            os.kill(pid, signal.SIGKILL)
            return
        os.kill(pid, signal.SIGSTOP)
        try:
            time.sleep(FREEZE_S)
        finally:
            os.kill(pid, signal.SIGCONT)

    def recovery_points_s(self) -> dict[str, float | None]:
        """Return the recovery points of the standby and the archive. A stalled one would level off, too."""
        (archive,) = json.loads(self._manage("archive", "status", "--json"))["archives"]
        standby = self.standby.control.send(api.StandbyStatus())
        return {"standby": standby.recovery_point_s, "archive": archive["recovery_point_seconds"]}


def run(duration_s: float, data_file: Path) -> None:
    """Run the soak test. ``data_file`` gets one JSON object per line, and the last one has the key ``end``."""
    for home in (data_file.with_name("primary"), data_file.with_name("standby")):
        if home.exists():
            raise SystemExit(f"{home} exists. Delete it, or pass another --output.")
    with ExitStack() as cleanup:
        output = cleanup.enter_context(data_file.open("w", encoding="utf-8", buffering=1))
        soak = Soak(data_file.parent, cleanup)
        ports = soak.stack.ports
        traffic = Traffic(VERIFIED_QUEUE)
        client = RawClient(ports[0])
        with client.socket:
            client.declare(VERIFIED_QUEUE)
        traffic.window = 5
        traffic.publish(ports[::-1], pause=0.25)
        traffic.consume(ports[1:] + ports[:1])
        churn = cleanup.enter_context(closing(Churn(soak.stack, soak.mqtt_port)))
        # Celery's producer uses the first URL. Its rpc:// results would not survive a kill of that node.
        urls = [f"amqp://guest:guest@127.0.0.1:{port}" for port in ports]
        fleet = Fleet(urls, data_file.with_name("applications"), interval_s=JOB_INTERVAL_S)
        applications = Applications(cleanup.enter_context(fleet))
        started_at = time.monotonic()
        stopped = threading.Event()
        output_lock = threading.Lock()

        def elapsed_s() -> float:
            return time.monotonic() - started_at

        def record(**fields: Any) -> None:
            with output_lock:
                print(json.dumps({"at_s": round(elapsed_s()), **fields}), file=output)

        def sample_periodically() -> None:
            while not stopped.is_set():
                record(**soak.sample())
                stopped.wait(SAMPLE_INTERVAL_S)

        commit = subprocess.check_output(["git", "describe", "--always"], cwd=PROJECT_ROOT, text=True)
        record(start={"date": time.strftime("%Y-%m-%d"), "commit": commit.strip(), "cores": os.cpu_count()})
        sampling = cleanup.enter_context(ThreadPoolExecutor(1)).submit(sample_periodically)
        cleanup.callback(stopped.set)
        while elapsed_s() < min(WARM_UP_S, duration_s / 4):
            record(**applications.run_next_event())
            if applications.problems:
                raise SystemExit(f"The warm-up failed: {' '.join(applications.problems)}")
        if missing := {name for _, name in FAULTS} - soak.processes().keys():
            raise SystemExit(f"The faults need the processes {sorted(missing)}, which are not running.")
        faults = cycle(FAULTS)
        # The last fault leaves time to recover before the final checks.
        while elapsed_s() < duration_s - FAULT_INTERVAL_S / 2 and not sampling.done():
            time.sleep(2 * JOB_INTERVAL_S)  # An event ends without jobs, but a fault must meet some.
            fault = next(faults)
            ends_at_s = elapsed_s() + FAULT_INTERVAL_S
            record(fault=fault)
            soak.inject(*fault)
            time.sleep(RECOVERY_S)
            record(**applications.run_next_event())
            time.sleep(max(0.0, min(ends_at_s, duration_s) - elapsed_s()))
        wait([sampling], max(0.0, duration_s - elapsed_s()))
        stopped.set()
        sampling.result()
        jobs = {name: asdict(tally) for name, tally in applications.finish().items()}
        problems = churn.problems() + applications.problems
        messages = {}
        try:
            messages = traffic.finish().check()
        except AssertionError as error:
            problems.append(f"The verified traffic failed its check: {error}")
        counts = {"jobs": jobs, "messages": messages, "completed": churn.completed, "failed": churn.failed}
        record(end={"problems": problems, **counts, "recovery_points_s": soak.recovery_points_s()})
