"""Builds the product image, and stand-ins for the public images, which test machines cannot pull.

Images are kept in one store in the user's cache, and tagged with a digest of their sources. All workers and
checkouts share them. Builds use the host's network, to reach the package indexes.

``python -m tests.containers.images`` builds the images that do not depend on this checkout.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import re
import ssl
import sys
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from brokers.embedded.engine import __version__
from mqconsole.paths import SOURCE_ROOT
from tests.containers.podman import Argument, Podman, execute
from tests.prerequisites import find_program, require_program, skip_loudly
from tests.upgrade.releases import find_previous_release

CACHE_DIR: Final = (
    Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache").resolve() / "mqconsole-images"
)
IMAGE_STORE: Final = CACHE_DIR / "storage"
STAND_INS_DIR: Final = Path(__file__).parent / "stand_ins"
DOCKERFILE: Final = SOURCE_ROOT / "deploy" / "Dockerfile"
IGNORE_FILE: Final = SOURCE_ROOT / "deploy" / "Dockerfile.dockerignore"
GENERATED_NAMES: Final = frozenset({"__pycache__", "node_modules", ".collected"})
DEBIAN_IMAGE: Final = "localhost/debian:bookworm"
DEBIAN_PACKAGES: Final = "ca-certificates,netbase,tzdata"
BUILD_TIMEOUT_S: Final = 3600
"""The product's image takes about 10 minutes of CPU time, and the release check builds it at a low priority."""


def product_image() -> str:
    """Return the image that ``deploy/Dockerfile`` builds from this checkout."""
    base = base_image()
    name = f"localhost/mqconsole-build:{_digest(base + __version__, [DOCKERFILE, *_context_files()])}"
    _build(name, base, DOCKERFILE, SOURCE_ROOT, *_product_options(SOURCE_ROOT, __version__))
    return name


def release_image(version: str, checkout: Path) -> str:
    """Return the image of a release, which its own Dockerfile builds from the unchanged ``checkout``."""
    base = base_image(checkout)
    commit = (checkout / ".git" / "HEAD").read_text()
    name = f"localhost/mqconsole-release:{version}-{_digest(base + commit, [])}"
    dockerfile = checkout / DOCKERFILE.relative_to(SOURCE_ROOT)
    _build(name, base, dockerfile, checkout, *_product_options(checkout, version))
    return name


def previous_release_image() -> str:
    release = find_previous_release()
    with tempfile.TemporaryDirectory() as checkout:
        return release_image(release.version, release.check_out(Path(checkout)))


def _product_options(root: Path, version: str) -> list[str]:
    ignore_file = root / IGNORE_FILE.relative_to(SOURCE_ROOT)
    return [f"--ignorefile={ignore_file}", f"--build-arg=VERSION={version}", *ca_bundle_options()]


def build_options(base: str) -> list[str]:
    """Return the options that build on the local image ``base``."""
    return ["--layers", "--pull=never", "--network=host", f"--build-arg=BASE_IMAGE={base}"]


def ca_bundle_options() -> list[str]:
    """Return the options that let the product's build trust the same authorities as this machine."""
    ca_bundle = ssl.get_default_verify_paths().cafile
    return [f"--secret=id=ca-bundle,src={ca_bundle}"] if ca_bundle else []


def base_image(checkout: Path = SOURCE_ROOT) -> str:
    """Return the stand-in for the Python image that the Dockerfile in ``checkout`` is based on."""
    dockerfile = (checkout / DOCKERFILE.relative_to(SOURCE_ROOT)).read_text()
    (version,) = re.findall(r"^ARG BASE_IMAGE=python:([\d.]+)-", dockerfile, re.MULTILINE)
    return stand_in(f"python-{version}")


def stand_in(software: str) -> str:
    """Return the image that ``stand_ins/<software>/Dockerfile`` builds on Debian."""
    context = STAND_INS_DIR / software
    name = f"localhost/{software}-stand-in:{_digest(DEBIAN_IMAGE, sorted(context.iterdir()))}"
    _bootstrap_debian()
    micromamba = find_program("micromamba") or skip_loudly("micromamba is not installed")
    options = [f"--volume={micromamba}:/run/micromamba:ro", *ca_bundle_options()]
    _build(name, DEBIAN_IMAGE, context / "Dockerfile", context, *options)
    return name


def image_store() -> Path:
    """Return the directory of the shared store, which is created if necessary."""
    _has_image(DEBIAN_IMAGE)
    return IMAGE_STORE


def _builder() -> Podman:
    CACHE_DIR.mkdir(parents=True, exist_ok=True)
    # Podman limits the length of this path. Its contents must not outlive a reboot.
    return Podman(CACHE_DIR, options=[f"--runroot=/run/mq-images-{_digest(str(CACHE_DIR), [])}"])


def _has_image(name: str) -> bool:
    return _builder().run("image", "exists", name, check=False).returncode == 0


@contextmanager
def _lock(name: str) -> Iterator[None]:
    """Serialize the builds of all tags of an image, so that they reuse each other's layers."""
    with (CACHE_DIR / f"{Path(name).name.partition(':')[0]}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _bootstrap_debian() -> None:
    if _has_image(DEBIAN_IMAGE):
        return
    require_program("debootstrap", "debootstrap")
    with _lock(DEBIAN_IMAGE), tempfile.TemporaryDirectory() as scratch:
        if _has_image(DEBIAN_IMAGE):
            return
        tree = Path(scratch, "tree")
        archive = Path(scratch, "tree.tar")
        # In a mount namespace, an interrupted bootstrap cannot leave /proc mounted in the tree.
        bootstrap = ["unshare", "--mount", "debootstrap", "--variant=minbase", f"--include={DEBIAN_PACKAGES}"]
        execute([*bootstrap, "bookworm", tree], timeout_s=BUILD_TIMEOUT_S)
        unneeded = ["--exclude=*.deb", "--exclude=./dev/*", "--exclude=./usr/share/locale/*"]
        execute(["tar", "--create", "--file", archive, "--directory", tree, *unneeded, "."])
        _builder().run("import", archive, DEBIAN_IMAGE)


def _build(name: str, base: str, dockerfile: Path, context: Path, *options: Argument) -> None:
    if _has_image(name):
        return
    with _lock(name):
        if _has_image(name):
            return
        # The OCI format has no HEALTHCHECK.
        common = ["--format=docker", *build_options(base)]
        arguments = [*common, *options, f"--tag={name}", f"--file={dockerfile}", context]
        _builder().run("build", *arguments, timeout_s=BUILD_TIMEOUT_S)


def _context_files() -> Iterator[Path]:
    for line in IGNORE_FILE.read_text().splitlines():
        if line.startswith("!"):
            allowed = SOURCE_ROOT / line[1:]
            for path in (allowed, *sorted(allowed.rglob("*"))):
                if path.is_file() and path.suffix != ".mo" and GENERATED_NAMES.isdisjoint(path.parts):
                    yield path


def _digest(seed: str, files: Iterable[Path]) -> str:
    digest = hashlib.sha256(seed.encode())
    for path in files:
        digest.update(f"\0{path.relative_to(SOURCE_ROOT)}\0".encode() + path.read_bytes())
    return digest.hexdigest()[:16]


if __name__ == "__main__":
    if os.geteuid() != 0 or find_program("podman") is None:
        sys.exit("The images for the tests were not built, because that needs root and Podman.")
    for context in sorted(STAND_INS_DIR.iterdir()):
        print(stand_in(context.name))
    print(previous_release_image())
