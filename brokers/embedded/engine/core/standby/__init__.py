"""The state machines of a standby's queues. ``engine.standby`` feeds them with the primary's logs."""
