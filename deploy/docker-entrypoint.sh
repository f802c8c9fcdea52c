#!/bin/bash
# The image's entry point. Derived images replace, rename, patch or source it, so nothing else may depend on it.
exec /usr/local/bin/python -P -m mqconsole.container.entrypoint "$@"
