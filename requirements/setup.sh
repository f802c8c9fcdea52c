#!/bin/sh
# Creates the virtual environment $1 if it is missing or broken, and installs the lock file $2 into it.
# Further arguments are options of "pip install".
# On Debian and Ubuntu, it also installs python3-venv if necessary, which requires root or passwordless sudo.
# PYTHON selects the interpreter, which must be 3.11 or newer.
set -eu

venv=$1
lock=$2
shift 2

fail() {
    echo "setup: $*" >&2
    exit 1
}

is_new_enough() {
    "$1" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null
}

is_usable() {
    is_new_enough "$1" && { "$1" -c 'import ensurepip, venv' 2>/dev/null || may_install; }
}

# Prefer the distribution's Python. pyenv builds are usually unoptimized and run the broker about a third slower.
find_python() {
    for check in is_usable is_new_enough; do
        for candidate in ${PYTHON:-/usr/bin/python3 python3 python3.14 python3.13 python3.12 python3.11}; do
            if "$check" "$candidate"; then
                echo "$candidate"
                return
            fi
        done
    done
    if [ -n "${PYTHON:-}" ]; then
        fail "PYTHON=$PYTHON is not Python 3.11 or newer"
    fi
    fail "no Python 3.11 or newer was found; install one (Debian 12, Ubuntu 24.04 and later have it as" \
        "python3), or select one: make PYTHON=/path/to/python3"
}

as_root() {
    if [ "$(id -u)" = 0 ]; then
        "$@"
    else
        sudo -n "$@"
    fi
}

may_install() {
    command -v apt-get >/dev/null && { [ "$(id -u)" = 0 ] || sudo -n true 2>/dev/null; }
}

if ! { [ -x "$venv/bin/python" ] && is_new_enough "$venv/bin/python" \
    && "$venv/bin/python" -c 'import pip' 2>/dev/null; }; then
    python=$(find_python)
    if ! "$python" -c 'import ensurepip, venv' 2>/dev/null; then
        version=$("$python" -c 'import sys; print("python%d.%d-venv" % sys.version_info[:2])')
        may_install || fail "Python's venv is not installed. Run as root: apt-get install $version"
        echo "setup: installing $version"
        as_root apt-get -qq update
        as_root env DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends "$version" \
            >/dev/null
    fi
    echo "setup: creating the virtual environment $venv"
    "$python" -m venv --clear "$venv"
fi

echo "setup: installing $lock (this can take a minute or two)"
# A lock file lists every dependency, so there is nothing to resolve.
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check --no-input --require-hashes --no-deps "$@" -r "$lock"
