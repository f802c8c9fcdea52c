"""Recovery readiness: the effect that each kind of failure would have now (docs/design/recovery.md#readiness)."""
