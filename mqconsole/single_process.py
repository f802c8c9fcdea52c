"""``python -m mqconsole.single_process DAPHNE_ARGUMENTS``: run the services in the web process.

Only containers whose memory limit is too small for two processes use this
(docs/design/deployment.md#console-processes).
"""

from __future__ import annotations

from importlib import import_module

import django


def main() -> None:
    django.setup()

    from daphne.cli import CommandLineInterface

    from mqconsole import services

    import_module("mqconsole.asgi")  # Before the threads start, which import some of the same modules.
    with services.run_in_background(services.ALL):
        CommandLineInterface.entrypoint()


if __name__ == "__main__":
    main()
