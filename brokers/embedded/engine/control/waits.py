"""The reasons why a queue's leader waits, and their texts in logs, commands and the management API."""

from typing import Final

from brokers.embedded.engine.control.open_literal import OpenLiteral

WaitReason = OpenLiteral["standby", "metadata", "log", "consumers"]

REPORT_WAIT_AFTER_S: Final = 3.0
"""Shorter waits are not reported, because they are part of every start, declaration and failover."""
SITE_HELD: Final = (
    "This site holds delayed messages, dead letters, links and MQTT wills until its standby responds. "
    "If the standby is lost and was not promoted, run 'mqconsole standby continue-alone'."
)
WAIT_ADVICE: Final = {
    "standby": "Restore the standby. If it is lost and was not promoted, run 'mqconsole standby continue-alone'.",
    "metadata": "Check that the leader's node can reach a majority of the nodes.",
    "log": "Check the disks and the network of the queue's replicas.",
    "consumers": "A node that does not respond may have the single active or exclusive consumer. "
    "Restore it, or wait for MQ_ISOLATION_TIMEOUT to pass.",
}
