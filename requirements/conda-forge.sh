#!/bin/sh
# Installs packages from conda-forge for tests and benchmarks. Needs micromamba, but not root.
# Usage: conda-forge.sh DIRECTORY PACKAGE...
set -eu

prefix=$(cd "$(dirname "$1")" && pwd)/$(basename "$1")
shift
packages=$*
stamp=$prefix/.installed

# Outside CI the tests that need the packages are skipped. In CI that would hide failures.
give_up() {
    echo "Not installed, because $1: $packages." >&2
    echo "Tests and benchmarks that need them are SKIPPED (see docs/internals/testing.md)." >&2
    [ -z "${CI:-}" ] || exit 1
    exit 0
}

if [ "$(cat "$stamp" 2>/dev/null)" = "$packages" ]; then
    exit 0
fi
command -v micromamba >/dev/null || give_up "micromamba was not found"

echo "setup: installing $packages from conda-forge"
rm -rf "$prefix"
micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "$@" ||
    give_up "micromamba failed"
echo "$packages" >"$stamp"
