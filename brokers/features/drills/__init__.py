"""Failover drills: inject a fault, measure the outage, and report the results.

- Probe: a numbered test message that is published to a temporary queue and consumed again during the drill.
- Stage: the part of a drill that tests one node. A drill of the whole cluster has one stage per node.
- Objective: the limits for lost messages, downtime and catch-up time. The verdict says whether they were met.
- Evidence: the report of finished drills for auditors, as a page or as JSON.
"""
