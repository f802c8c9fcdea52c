"""The recovery workload: policy changes, restarts and disk damage must not lose a confirmed message."""
