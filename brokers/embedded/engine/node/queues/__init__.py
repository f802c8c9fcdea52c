"""Queue components of a node: replicas, publish targets, dead-lettering, delays, fault isolation and scrubbing."""
