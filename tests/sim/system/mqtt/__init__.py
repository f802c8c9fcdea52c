"""The history workload for MQTT clients. See docs/internals/testing.md."""
