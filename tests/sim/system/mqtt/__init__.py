"""The history workload for MQTT clients. See docs/internals/simulators.md."""
