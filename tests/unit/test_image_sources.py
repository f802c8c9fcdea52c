"""The image compiles the engine from a part of the source tree."""

import re

import pytest

from mqconsole.paths import SOURCE_ROOT

pytestmark = pytest.mark.slow


def test_compilation_stage_has_every_module_that_it_imports() -> None:
    """mypyc treats a missing module as untyped, so the image would differ from the tested build."""
    dockerfile = (SOURCE_ROOT / "deploy" / "Dockerfile").read_text()
    stage = dockerfile.partition(" AS extensions\n")[2].partition("\nFROM ")[0]
    names = " ".join(re.findall(r"^COPY (.+) \S+$", stage, re.MULTILINE)).split()
    copied = {file for name in names for file in SOURCE_ROOT.glob(name if "." in name else f"{name}/**/*.py")}
    imported = set()
    for file in copied:
        for package, members in re.findall(r"^ *from ([\w.]+) import (.+)", file.read_text(), re.MULTILINE):
            path = SOURCE_ROOT / package.replace(".", "/")
            for module in (path, *(path / member for member in re.findall(r"\w+", members))):
                imported |= {module.with_suffix(".py"), module / "__init__.py"}

    assert copied & imported
    assert not [file for file in imported - copied if file.exists()]
