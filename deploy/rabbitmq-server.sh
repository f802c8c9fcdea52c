#!/bin/sh
# Installed in the image as rabbitmq-server. It works under any name, and without docker-entrypoint.sh.
exec /usr/local/bin/python -P -m mqconsole.container.entrypoint rabbitmq-server "$@"
