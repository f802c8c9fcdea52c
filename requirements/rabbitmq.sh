#!/bin/sh
# Installs RabbitMQ 4.2, the reference release for tests and benchmarks, from conda-forge into $1/rabbitmq, where $1 is
# the virtual environment. Needs micromamba, but not root. MQ_RABBITMQ_DIR selects an existing installation instead.
set -eu

prefix=$(cd "$1" && pwd)/rabbitmq
package=rabbitmq-server=4.2.5
stamp=$prefix/.installed

# Outside CI the tests that need RabbitMQ are skipped. In CI that would hide failures.
give_up() {
    echo "RabbitMQ 4.2 is not installed: $1." >&2
    echo "Tests and benchmarks that need it are SKIPPED. Install micromamba, or set MQ_RABBITMQ_DIR" \
        "(see docs/testing.md)." >&2
    [ -z "${CI:-}" ] || exit 1
    exit 0
}

if [ -n "${MQ_RABBITMQ_DIR:-}" ] || [ "$(cat "$stamp" 2>/dev/null)" = "$package" ]; then
    exit 0
fi
command -v micromamba >/dev/null || give_up "micromamba was not found"

echo "setup: installing $package from conda-forge"
rm -rf "$prefix"
micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "$package" ||
    give_up "micromamba failed"
echo "$package" >"$stamp"
