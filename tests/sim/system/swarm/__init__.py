"""The swarm workload: each seed combines a random subset of all features and faults.

See docs/internals/simulators.md.
"""
