"""The embedded broker. It can be imported and run without Django.

``core`` contains the pure state machines, ``storage`` the on-disk log, ``node`` the components of a node,
``control`` the protocol of the control API, and ``management`` its handlers. ``standby`` and ``links`` move
messages to and from other clusters. ``node_process`` assembles them, and ``node_main`` runs them.

The glossary in ``docs/internals/architecture.md`` defines terms such as group, position, proxy, boot ID, turn and
tick.
"""

import fcntl
import os
from pathlib import Path

RELEASE = "1.1.0"
"""The release's version number, which is defined only here. The package build reads it too."""

ENGINE_VARIABLE = "MQCONSOLE_ENGINE"
"""The environment variable that names a build to import this package's modules from.

See docs/design/performance.md#compiled-engine.
"""

if _build := os.environ.get("MQCONSOLE_ENGINE"):
    # The descriptor stays open: a build is not deleted while a process can still import from it.
    fcntl.flock(os.open(_build, os.O_RDONLY), fcntl.LOCK_SH)
    __path__ = [os.path.join(_build, *__name__.split("."))]


def _commit(git: Path) -> str:
    """Return the abbreviated hash of the checked-out commit, or an empty string if there is none."""
    try:
        head = (git / "HEAD").read_text(encoding="utf-8").strip()
        if head.startswith("ref: "):
            name = head.removeprefix("ref: ")
            if (git / name).exists():
                head = (git / name).read_text(encoding="utf-8")
            else:
                packed = (git / "packed-refs").read_text(encoding="utf-8").splitlines()
                head = next((line for line in packed if line.endswith(f" {name}")), "")
    except OSError:
        return ""
    return head[:7]


def _version(root: Path) -> str:
    """Return the release, followed by the commit if ``root`` is a Git checkout of this project."""
    # "pip install --target" can put the packages at the top level of an unrelated repository.
    commit = _commit(root / ".git") if (root / "requirements" / "run.lock").is_file() else ""
    return f"{RELEASE}+{commit}" if commit else RELEASE


RABBITMQ_VERSION = "4.2.5"
"""The RabbitMQ release whose behavior the broker matches, and which it announces over AMQP and HTTP."""

__version__ = _version(Path(__file__).parents[3])
"""The release, plus the commit for a Git checkout, because operators may run unreleased code."""

PRODUCT_NAME = "mqconsole"
PRODUCT_FIELDS = {"product_name": PRODUCT_NAME, "product_version": __version__}
"""The real product, under the names that RabbitMQ provides for it. It accompanies ``RABBITMQ_VERSION``."""
