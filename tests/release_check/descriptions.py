"""The texts that explain the report to a reader who does not know the project."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from tests.release_check.parts import Part

INTRODUCTION: Final = """\
`make release-check` generated this page from the results of its parts. To repeat the check, check out the commit,
and follow "Run the release check" in `docs/internals/testing.md`.
`docs/internals/faults.md` lists the faults that were found earlier.

- A *seed* is a number that determines a random workload and its faults. Each check draws fresh seeds.
  `make release-check ARGS='--only PART --seed N'` starts a part from seed N again.
- A part is *incomplete* if a program or a service that it needs was unavailable. It has then not passed.
- An *expected failure* (`xfailed`) is a test of a known gap. A test is *repeated* once after some timeouts."""

DESCRIPTIONS: Final = {
    "lint": "Code style, types, the direction of imports, and templates",
    "fast": "Quick tests of the broker and the console, and the stored data of earlier releases",
    "python": "`make run` and `make test` work in a fresh copy, without root, on each supported Python",
    "minimum-versions": "The quick tests pass with the lowest declared version of every direct dependency",
    "image": "The container image builds and starts",
    "compiled-build": "The compiled engine behaves like the interpreted one",
    "audit": "No locked Python package or bundled npm package has a known vulnerability, and the SBOM is valid",
    "packaging": "The sdist and the wheel install and start, and the release workflow is valid",
    "rabbitmq-operations": "Every type of operation, on this broker and on real RabbitMQ",
    "rabbitmq-faults": "The console's operations on RabbitMQ under faults, with seeds that once failed",
    "rabbitmq": "Comparisons with real RabbitMQ, and migration, shovels and federation between the brokers",
    "conformance": "Protocol behavior, as real clients see it",
    "standby": "Two sites of three processes over TLS, with kills during switchovers",
    "cluster": "Real node processes: failover, partitions, disk damage, backups, upgrades and the APIs",
    "isolation": "A hostile client cannot stop the clients of another virtual host",
    "applications": "Applications on real frameworks through slow tasks and machine faults, beside RabbitMQ",
    "browser": "The console's pages in Chromium",
    "kubernetes": "The Helm chart on a Kubernetes cluster of one node",
    "compose-upgrade": "The upgrade of two Compose sites from the previous release, with a crash and a rollback",
    "compose": "The Compose files, with real containers",
    "containers": "The image with RabbitMQ's settings and deployment files",
    "client-suites": "The test suites of client libraries, against this broker",
    "simulations": "Simulations with fixed seeds, including those that once failed, and with planted bugs",
    "console": "The slower tests of the console: permissions, operations and alerts",
    "unit": "The slower unit tests, and the build of the documentation",
    "seeds-raft": "Simulated Raft groups under faults",
    "seeds-swarm": "Simulated nodes with random combinations of features: no loss, bounded duplicates, and order",
    "seeds-history": "Simulated AMQP clients under partitions, compared with a sequential model",
    "seeds-mqtt": "Simulated MQTT clients under faults: QoS, sessions, retained messages and wills",
    "seeds-pauses": "Simulated workers on nodes that pause or lag: no repeated job and no disconnection",
    "seeds-survivors": "Simulated machines that fail, start slowly or stop: no client of another node waits",
    "seeds-sites": "A simulated primary and its standby: the recovery point, and only one active site",
    "seeds-site-swarm": "Two simulated sites with random features and operator commands",
    "seeds-slow-consumers": "Simulated consumers that read nothing during long tasks",
    "seeds-disk-damage": "Simulated bit flips and lost writes: repair, or a reported loss",
    "seeds-archive": "The simulated archiver under faults: every reported recovery point is restored",
    "seeds-processes": "Random faults on real node processes under traffic",
    "seeds-machines": "Random faults on a cluster of several machines, emulated on one host",
    "seeds-rabbitmq-faults": "The console's operations on RabbitMQ under random faults",
    "seeds-conservation": "Operations that carry messages on RabbitMQ, with random policies and properties",
    "seeds-differential": "Random AMQP programs give the same results on this broker and on RabbitMQ",
    "seeds-http": "Mutated requests to the management API and the REST API",
}
"""The description of each part, by its name without the shard number."""


def strip_shard(part_name: str) -> str:
    return re.sub(r"-[\d.]+$", "", part_name)


def describe_parts(parts: Sequence[Part]) -> list[str]:
    """Return the lines of a table with one row for all shards of a part."""
    names = dict.fromkeys(strip_shard(part.name) for part in parts)
    return [
        "| Part | Checks |",
        "| --- | --- |",
        *(f"| {name} | {DESCRIPTIONS.get(name, '')} |" for name in names),
    ]
