#!/bin/sh
# Installs rabbitmqctl and RabbitMQ's other tool names for a container image (docs/reference/rabbitmqctl.md).
# Usage: install-rabbitmq-tools.sh PYTHON DIRECTORY, where PYTHON is the absolute path of mqconsole's interpreter.
set -eu

python=$1
directory=$2
tools="rabbitmqctl rabbitmq-diagnostics rabbitmq-plugins rabbitmq-queues rabbitmq-upgrade"

for tool in $tools; do
    if [ -e "$directory/$tool" ] || command -v "$tool" >/dev/null; then
        echo "$tool is already installed and was not replaced. Use 'mqconsole ctl' instead." >&2
        exit 1
    fi
done

for tool in $tools; do
    cat >"$directory/$tool" <<LAUNCHER
#!$python -P
from mqconsole.rabbitmq_tools import main

raise SystemExit(main())
LAUNCHER
    chmod 755 "$directory/$tool"
done
