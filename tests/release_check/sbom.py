"""Write the CycloneDX software bill of materials (SBOM) of a release. ``make sbom`` runs this in build/audit."""

from __future__ import annotations

import argparse
import base64
import json
import subprocess
from pathlib import Path
from typing import Any, Final

from cyclonedx.schema import SchemaVersion  # type: ignore[import-not-found]
from cyclonedx.validation.json import JsonStrictValidator  # type: ignore[import-not-found]

from brokers.embedded.engine import PRODUCT_NAME, RELEASE
from tests.release_check.audit import TOOLS_DIR, Package, read_npm_lock, read_python_lock

ROOT: Final = Path(__file__).parents[2]
SPEC_VERSION: Final = "1.6"


def describe_npm_package(package: Package, entry: dict[str, Any]) -> dict[str, Any]:
    purl = f"pkg:npm/{package.name}@{package.version}"
    digest = base64.b64decode(entry["integrity"].removeprefix("sha512-"), validate=True)
    return {
        "type": "library",
        "bom-ref": purl,
        "purl": purl,
        **package._asdict(),
        "scope": "required",
        "hashes": [{"alg": "SHA-512", "content": digest.hex()}],
        "licenses": [{"expression": entry["license"]}],
    }


def build_sbom() -> dict[str, Any]:
    """Describe the Python packages of the image, which has all extras, and the bundled npm packages."""
    command = [str(TOOLS_DIR / "cyclonedx-py"), "requirements", "requirements/image.lock"]
    options = ["--pyproject=pyproject.toml", f"--spec-version={SPEC_VERSION}", "--no-validate"]
    # The tool's warnings do not apply: the dependencies are added below, and main() validates the result.
    tool = subprocess.run([*command, *options], cwd=ROOT, capture_output=True, text=True, check=False)
    if tool.returncode:
        raise SystemExit(f"cyclonedx-py failed: {tool.stderr.strip()}")
    sbom: dict[str, Any] = json.loads(tool.stdout)
    required = {package.name for package in read_python_lock(ROOT / "requirements" / "run.lock")}
    for component in sbom["components"]:
        component["scope"] = "required" if component["name"] in required else "optional"
    for package, entry in read_npm_lock(ROOT / "assets" / "package-lock.json").items():
        sbom["components"].append(describe_npm_package(package, entry))
    # The version is dynamic in pyproject.toml. The type is "generic", because the project is not on PyPI.
    product = sbom["metadata"]["component"]
    product.update(version=RELEASE, purl=f"pkg:generic/{PRODUCT_NAME}@{RELEASE}")
    references = [component["bom-ref"] for component in sbom["components"]]
    sbom["dependencies"] = [{"ref": product["bom-ref"], "dependsOn": references}]
    return sbom


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("output", type=Path)
    output: Path = parser.parse_args().output
    sbom = build_sbom()
    text = json.dumps(sbom, indent=2) + "\n"
    if error := JsonStrictValidator(SchemaVersion.from_version(SPEC_VERSION)).validate_str(text):
        raise SystemExit(f"The SBOM is not valid CycloneDX {SPEC_VERSION}: {error}")
    output.parent.mkdir(parents=True, exist_ok=True)
    output.write_text(text, encoding="utf-8")
    print(f"Wrote {output}: {len(sbom['components'])} components, valid CycloneDX {SPEC_VERSION}")


if __name__ == "__main__":
    main()
