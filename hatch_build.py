"""Hatchling build hook: add the generated files to the sdist, and all resources to the wheel.

See docs/design/deployment.md#packaging-and-settings. mqconsole/paths.py locates the resources at run time.
With ``MQCONSOLE_BUILD=compiled``, the wheel is a platform wheel with the compiled engine.
"""

from __future__ import annotations

import os
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

if (sys.platform, sys.implementation.name) != ("linux", "cpython") or sys.version_info[:2] != (3, 15):
    sys.exit(
        "mqconsole needs Linux and CPython 3.15. Run it in a container instead "
        "(see docs/getting-started/containers.md):\n"
        "    make image && docker run --publish 127.0.0.1:5672:5672 --publish 127.0.0.1:15672:15672 mqconsole"
    )

# Build frontends do not put the source tree on the module search path.
sys.path.insert(0, str(Path(__file__).resolve().parent))

from assets import fetch
from compile_engine import compile_extensions
from mqconsole import paths, translations

WHEEL_RESOURCES: Final = "mqconsole/resources"
BUILD_VARIABLE: Final = "MQCONSOLE_BUILD"
COMPILE_LOCK: Final = paths.SOURCE_ROOT / "requirements" / "compile.lock"


class ResourcesHook(BuildHookInterface):
    """Fetches uPlot, and compiles the translations and the engine. The build fails if any step fails."""

    @property
    def is_compiled(self) -> bool:
        build = os.environ.get(BUILD_VARIABLE) or "interpreted"
        if build not in ("compiled", "interpreted"):
            raise ValueError(f"{BUILD_VARIABLE} is {build!r}. Set it to 'compiled' or 'interpreted'.")
        return build == "compiled" and self.target_name == "wheel"

    def dependencies(self) -> list[str]:
        # The versions are pinned, because another release of mypyc would generate code that was never tested.
        lines = COMPILE_LOCK.read_text(encoding="utf-8").splitlines() if self.is_compiled else []
        return [*fetch.missing_requirements(), *(line.rstrip(" \\") for line in lines if line[:1].isalpha())]

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if self.is_compiled and version == "editable":
            raise ValueError(f"An editable installation cannot be compiled. Unset {BUILD_VARIABLE}.")
        fetch.fetch_uplot()
        translations.compile_all()
        if version == "editable":
            return  # An editable installation reads its resources from the checkout.
        generated = [
            *(fetch.UPLOT_DIR / name for name in fetch.UPLOT_FILES),
            *(translations.catalog_path(language).with_suffix(".mo") for language in translations.LANGUAGES),
        ]
        if self.target_name == "sdist":
            included = {path: path.relative_to(paths.SOURCE_ROOT) for path in generated}
        else:
            resources = [paths.TEMPLATES_DIR, paths.STATIC_DIR, paths.RUNBOOKS_DIR, *generated]
            included = {path: WHEEL_RESOURCES / path.relative_to(paths.SOURCE_ROOT) for path in resources}
        if self.is_compiled:
            self._work_dir = tempfile.TemporaryDirectory()
            included |= compile_extensions(Path(self._work_dir.name))
            build_data.update(pure_python=False, infer_tag=True)
        build_data["force_include"].update({str(source): str(target) for source, target in included.items()})

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        if self.is_compiled:
            self._work_dir.cleanup()
