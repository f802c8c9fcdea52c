"""``python -m mqconsole``: the same as the ``mqconsole`` command."""

import os
import sys

from mqconsole.paths import SOURCE_ROOT

if __name__ == "__main__":
    # "python -m" puts the working directory first, where a user's "monitoring" package would shadow ours.
    if not sys.flags.safe_path and sys.path[0] == os.getcwd() != str(SOURCE_ROOT):
        del sys.path[0]

    from mqconsole.cli import main

    main()
