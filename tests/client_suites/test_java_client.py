"""The functional tests of RabbitMQ's Java client, from Debian's source package."""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Final

from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.client_suites import runner
from tests.cluster.java import CLASS_PATH, require_java
from tests.prerequisites import require_program, skip_loudly

VERSION: Final = "5.0.0"
SOURCE_SHA256: Final = "23c185a4b241c60223e8a800472d674f3d8e8fc5688bf99abe6ccdfd55e64aeb"
PACKAGE: Final = "com.rabbitmq.client.test.functional"

EXCLUDED_CLASSES: Final = (
    "ConnectionRecovery",  # Restarts a node with the Makefile of RabbitMQ's source tree.
    "Metrics",  # Tests the client's own metrics, and needs three more libraries.
)
IGNORED_TESTS: Final = (
    # These tests also restart a node with that Makefile.
    "DurableOnTransient.semiDurableBindingRemoval",
    "PerMessageTTL.restartingExpiry",
    # These tests expect tx.commit to succeed after the message's queue was deleted
    # (see docs/reference/compatibility.md).
    "Routing.basicReturnTransactional",
    "Transactions.commitWithDeletedQueue",
    # This test cancels a consumer right after publishing, and expects that consumer to get the messages (see
    # docs/reference/compatibility.md). Later releases wait for the deliveries before they cancel.
    "ConsumerPriorities.consumerPriorities",
    # This test needs the queue name "foo" to be free. Routing.basicReturn abandons a connection that the broker
    # closed, and the client's automatic recovery declares "foo" again 5 seconds later.
    "DeadLetterExchange.declareQueueWithInvalidDeadLetterRoutingKeyArg",
    # This test allows 100 ms of real time. tests/unit/engine/node/test_dead_letters.py has it on virtual time.
    "DeadLetterExchange.deadLetterQueueTTLPromptExpiry",
)
LOGIN_FRAME_BYTES: Final = 8192
"""The limit of this broker and of RabbitMQ 4.2 (docs/reference/boundaries.md). The suite expects 4 KiB."""


def download_sources(folder: Path) -> Path:
    """Extract the client's source and JUnit into ``folder``, and return the folder of the test sources."""
    entry_format = "deb-src $(REPO_URI) $(RELEASE) $(COMPONENT)"
    entries = subprocess.check_output(
        ["apt-get", "indextargets", "--format", entry_format, "Identifier: Packages"]
    )
    (folder / "sources.list").write_bytes(entries)
    (folder / "lists" / "partial").mkdir(parents=True)
    # A private source list and index leave the machine's apt configuration unchanged.
    apt = ["apt-get", "-qq", f"-oDir::Etc::SourceList={folder}/sources.list", "-oDir::Etc::SourceParts=-"]
    apt += [f"-oDir::State::Lists={folder}/lists", f"-oDir::Cache={folder}"]
    runner.run([*apt, "update"], folder)
    runner.run([*apt, "source", "--download-only", "rabbitmq-java-client"], folder)
    archive = folder / f"rabbitmq-java-client_{VERSION}.orig.tar.gz"
    if not archive.exists():
        skip_loudly(f"apt did not provide the source of rabbitmq-java-client {VERSION}: run apt-get update")
    assert hashlib.sha256(archive.read_bytes()).hexdigest() == SOURCE_SHA256
    assert runner.run(["tar", "-xf", archive], folder) == 0
    assert runner.run(["apt-get", "-qq", "download", "junit4", "libhamcrest-java"], folder) == 0
    for package in folder.glob("*.deb"):
        assert runner.run(["dpkg-deb", "-x", package, "."], folder) == 0
    return folder / f"rabbitmq-java-client-{VERSION}" / "src" / "test" / "java"


def replace_text(path: Path, old: str, new: str) -> None:
    text = path.read_text()
    assert old in text, f"{path.name} does not contain {old!r}: adapt this test to the suite's release"
    path.write_text(text.replace(old, new))


def test_java_client_suite_passes(tmp_path: Path, record_property: runner.RecordProperty) -> None:
    require_java()
    require_program("apt-get", "apt")
    require_program("make", "make")
    sources = download_sources(tmp_path)
    functional = sources.joinpath(*PACKAGE.split("."))
    suite = functional / "FunctionalTests.java"
    suite.write_text(re.sub(rf"\b({'|'.join(EXCLUDED_CLASSES)})\.class,?", "", suite.read_text()))
    for test in IGNORED_TESTS:
        name, method = test.split(".")
        signature = f"public void {method}("
        replace_text(functional / f"{name}.java", signature, f"@org.junit.Ignore {signature}")
    replace_text(functional / "FrameMax.java", "byte[AMQP.FRAME_MIN_SIZE]", f"byte[{LOGIN_FRAME_BYTES}]")
    class_path = ["-cp", os.pathsep.join([".", CLASS_PATH, "usr/share/java/*"])]
    assert runner.run(["javac", *class_path, "-d", ".", "-sourcepath", sources, suite], tmp_path) == 0

    with runner.isolated_cluster(tmp_path) as cluster:
        # The suite appends "-n NODE COMMAND" to this script.
        script = tmp_path / "rabbitmqctl"
        environment = f"MQ_HOME='{cluster.config.home}' PYTHONPATH='{PROJECT_ROOT}'"
        script.write_text(f"#!/bin/sh\n{environment} exec '{sys.executable}' -m mqconsole ctl \"$@\"\n")
        script.chmod(0o755)
        properties = [f"-Drabbitmqctl.bin={script}", f"-Dtest-broker.A.nodename={cluster.names[0]}"]
        junit = ["java", *class_path, *properties, "-Drabbitmq.dir=.", "org.junit.runner.JUnitCore"]
        with (tmp_path / "junit.txt").open("w") as report:
            status = runner.run([*junit, f"{PACKAGE}.FunctionalTests"], tmp_path, report)
    output = (tmp_path / "junit.txt").read_text()
    print(output)
    totals = re.search(r"^(?:OK \(|Tests run: )(\d+)(?:, +Failures: (\d+))?", output, re.MULTILINE)
    assert totals, f"JUnit exited with status {status} and printed no totals"
    failed = int(totals[2] or 0)
    runner.check_result(status, Counter(passed=int(totals[1]) - failed, failed=failed), 295, record_property)
