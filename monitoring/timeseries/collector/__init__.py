"""The collector: a service that stores the metrics of all clusters (docs/design/monitoring.md#stored-metrics)."""
