#!/bin/sh
# Creates the virtual environment $1 if it is missing or broken, and installs the lock file $2 into it.
# Further arguments are options of "pip install".
# On Debian and Ubuntu, it also installs python3.15-venv if necessary, which requires root or passwordless sudo.
# PYTHON selects the interpreter. An unsupported platform is refused before anything is installed.
set -eu

venv=$1
lock=$2
shift 2

fail() {
    echo "setup: $*" >&2
    exit 1
}

refuse() {
    fail "$*
Nothing was installed. To run mqconsole in a container instead (see docs/getting-started/containers.md):
    make image
    docker run --detach --name broker --publish 127.0.0.1:5672:5672 --publish 127.0.0.1:15672:15672" \
        "--volume broker-data:/var/lib/rabbitmq mqconsole"
}

# The locked dependencies lack wheels for other interpreters. A Python built from source can lack the modules.
check_python() {
    "$1" -c 'import platform, sys, sysconfig
if platform.python_implementation() != "CPython" or sys.version_info[:2] != (3, 15):
    sys.exit("it is %s %s" % (platform.python_implementation(), platform.python_version()))
if sys.maxsize < 2**32 or sysconfig.get_config_var("Py_GIL_DISABLED"):
    sys.exit("it is a 32-bit or free-threaded build")
import ctypes, sqlite3, ssl, zlib'
}

is_supported() {
    check_python "$1" 2>/dev/null
}

is_usable() {
    is_supported "$1" && { "$1" -c 'import ensurepip, venv' 2>/dev/null || may_install; }
}

# Prefer the distribution's Python. pyenv builds are usually unoptimized and run the broker about a third slower.
find_python() {
    for check in is_usable is_supported; do
        for candidate in ${PYTHON:-/usr/bin/python3.15 python3.15 python3}; do
            if "$check" "$candidate"; then
                echo "$candidate"
                return
            fi
        done
    done
    refuse "cannot use ${PYTHON:-python3}: $(check_python "${PYTHON:-python3}" 2>&1 | tail -n 1)
Install CPython 3.15, or select one: make PYTHON=/path/to/python3"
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

[ "$(uname -s)" = Linux ] || refuse "mqconsole needs Linux, but this is $(uname -s)."

if ! { [ -x "$venv/bin/python" ] && is_supported "$venv/bin/python" \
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
    # During an upgrade, the old release's processes still import from the directory of their Python version in lib.
    rm -rf "${venv:?}/bin" "$venv"/.*-installed "$venv/lib/python3.15"
    "$python" -m venv "$venv"
fi

echo "setup: installing $lock (this can take a minute or two)"
# A lock file lists every dependency, so there is nothing to resolve.
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check --no-input --require-hashes --no-deps "$@" -r "$lock"
