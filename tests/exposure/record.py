"""Starts a broker in new namespaces, as its image would, and runs the probe there.

``python -m tests.exposure.record [NAME ...]`` records RabbitMQ's results again. It needs root.
"""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from tests.bench.rabbitmq import ONE_SCHEDULER, REFERENCE, STARTUP_MESSAGE
from tests.cluster.test_tls import Authority
from tests.exposure.configurations import DEPLOYMENTS, RECORDING, Deployment

DIGESTS: Final = RECORDING.with_suffix(".digests.json")
"""The result of ``compute_digest`` for each deployment, at the time of its recording."""


def compute_digest(deployment: Deployment, results: Mapping[str, str]) -> str:
    """Hash the results with their inputs, so that a test finds an outdated recording without starting RabbitMQ."""
    inputs = [
        deployment.settings,
        deployment.plugins,
        deployment.mount,
        deployment.files,
        deployment.variables,
    ]
    document = json.dumps([REFERENCE.exact_version(), inputs, results], sort_keys=True)
    return hashlib.sha256(document.encode()).hexdigest()[:16]


def observe(broker: str, deployment: Deployment, folder: Path) -> dict[str, str]:
    """Return the accepted logins by listener, such as ``{"5671/tls": "app+cert guest+cert"}``."""
    Authority(folder / "tls").issue("/CN=app")
    etc = folder / "etc"
    mount = ""
    environment = {
        "HOME": str(folder),
        "PATH": REFERENCE.search_path,
        **deployment.write(etc, folder / "tls"),
    }
    if broker == "rabbitmq":
        for name, text, is_hidden in (
            ("enabled_plugins", "[rabbitmq_management,rabbitmq_prometheus].\n", deployment.mount == "."),
            ("conf.d/10-defaults.conf", "loopback_users.guest = false\n", deployment.mount),
        ):
            if not is_hidden and not (etc / name).exists():
                (etc / name).write_text(text)
        command = [str(REFERENCE.scripts / "rabbitmq-server")]
        ready = STARTUP_MESSAGE
        defaults = {
            **{
                "CONFIG_FILE": etc / "rabbitmq",
                "CONFIG_FILES": etc / "conf.d",
                "NODENAME": "rabbit@localhost",
            },
            **{"ADVANCED_CONFIG_FILE": etc / "advanced.config", "CONF_ENV_FILE": etc / "rabbitmq-env.conf"},
            **{"ENABLED_PLUGINS_FILE": etc / "enabled_plugins", "MNESIA_BASE": folder, "LOG_BASE": folder},
            "SERVER_ADDITIONAL_ERL_ARGS": ONE_SCHEDULER,
        }
        environment = {f"RABBITMQ_{name}": str(value) for name, value in defaults.items()} | environment
        environment["ERL_CRASH_DUMP"] = os.devnull
    else:
        if deployment.mount:
            mount = str(etc / deployment.mount)
        command = [sys.executable, "-m", "mqconsole", "cluster", "run"]
        ready = "startup complete"
        environment |= {
            "MQ_HOME": str(folder / "home"),
            "MQ_CONFIG_DIR": str(etc),
            "MQ_CONTAINER": "yes",
            "MQ_NODES": "1",
        }
    namespaces = ["unshare", "--net", "--mount", "--pid", "--mount-proc", "--kill-child"]
    probe = [*namespaces, sys.executable, "-m", "tests.exposure.probe", str(folder), mount, ready, *command]
    return dict(json.loads(subprocess.check_output(probe, env=environment)))


def main(names: list[str]) -> None:
    for name in names or DEPLOYMENTS:
        with tempfile.TemporaryDirectory() as folder:
            results = observe("rabbitmq", DEPLOYMENTS[name], Path(folder))
        _store(RECORDING, name, results)
        _store(DIGESTS, name, compute_digest(DEPLOYMENTS[name], results))


def _store(path: Path, name: str, value: object) -> None:
    path.write_text(json.dumps(json.loads(path.read_text()) | {name: value}, indent=2, sort_keys=True) + "\n")


if __name__ == "__main__":
    main(sys.argv[1:])
