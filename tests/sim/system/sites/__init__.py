"""The sites workload: a primary and its standby under faults. See docs/internals/simulators.md."""
