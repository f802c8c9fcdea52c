# Scrape configuration for mqconsole. Merge it into prometheus.yml. See docs/guides/monitoring.md.
#
# mqconsole         node metrics and per-node queue totals: a few hundred samples, regardless of the queue count
# mqconsole-queues  per-queue metrics for up to MQ_METRICS_OBJECTS queues; required by the per-queue alert rules
#
# These jobs scrape the console. The nodes export the same rabbitmq_ names on port 15692 and up (docs/guides/metrics.md). Scrape
# only one of the two for a dashboard, or its sums count everything twice.
#
# Create a token with the "metrics" scope under Account > API tokens. Store it in a file that only Prometheus can read.

scrape_configs:
  - job_name: mqconsole
    scrape_interval: 15s
    scheme: https
    authorization:
      credentials_file: /etc/prometheus/mqconsole.token
    static_configs:
      - targets: ["mq.example.org"]
    metric_relabel_configs: &node_as_instance
      # RabbitMQ's dashboards identify nodes by the instance label. One console reports on all nodes, so derive
      # that label from the cluster and node labels.
      - source_labels: [cluster, node]
        regex: (.+);(.+)
        target_label: instance
        replacement: $2.$1

  - job_name: mqconsole-queues
    scrape_interval: 30s
    scrape_timeout: 20s
    scheme: https
    authorization:
      credentials_file: /etc/prometheus/mqconsole.token
    metrics_path: /metrics/detailed
    params:
      family: [queue_coarse_metrics, queue_consumer_count, mqconsole_queue_metrics, replica_metrics]
      # vhost: [orders]        only these virtual hosts
      # queue: ["orders.*"]    only queues that match these patterns
    static_configs:
      - targets: ["mq.example.org"]
    metric_relabel_configs: *node_as_instance
