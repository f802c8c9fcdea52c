#!/bin/sh
# mqconsole-health live|serving: "mqconsole cluster health" without starting Python. The supervisor runs the check.
reply=$(echo "$1" | nc -U -w 5 "$MQ_HOME/health.sock" 2>/dev/null)
# The supervisor is starting or stalled, or its socket is elsewhere.
[ -n "$reply" ] || exec mqconsole cluster health "$1"
echo "${reply#* }"
[ "${reply%% *}" = ok ]
