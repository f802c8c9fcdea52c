"""Exchange types and the routing of messages to queues."""
