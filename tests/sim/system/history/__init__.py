"""The history workload: record what clients observe under faults, and check it against a sequential model."""
