"""``make fuzz``: the search for new faults, and the seeds with which it has found some."""
