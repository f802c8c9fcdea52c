#!/bin/sh
# Adds the "mqconsole" command for this checkout to the Python environment $1.
# The result is that of "pip install --editable .", without downloading a build backend that no lock file pins.
set -eu

"$1/bin/python" - <<'PYTHON'
import os, pathlib, sysconfig

site_packages = pathlib.Path(sysconfig.get_path("purelib")).resolve()
(site_packages / "mqconsole-checkout.pth").write_text(os.path.relpath(os.getcwd(), site_packages) + "\n")
PYTHON

# -P keeps the caller's working directory off the module search path.
cat >"$1/bin/mqconsole" <<'LAUNCHER'
#!/bin/sh
exec "$(dirname "$(readlink -f "$0")")/python" -P -m mqconsole "$@"
LAUNCHER
chmod 755 "$1/bin/mqconsole"
