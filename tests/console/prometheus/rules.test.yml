# Unit tests for "promtool test rules". They cover the alerts with nontrivial expressions.
rule_files: [RULES]
evaluation_interval: 15s
tests:
  - name: a queue whose messages wait longer and longer, beside one that is worked off in time
    interval: 15s
    input_series:
      - series: 'rabbitmq_detailed_queue_messages_ready{cluster="c", node="n1", vhost="/", queue="slow"}'
        values: 0+120x40
      - series: 'mqconsole_queue_wait_seconds{cluster="c", node="n1", vhost="/", queue="slow"}'
        values: 0+30x40
      - series: 'rabbitmq_detailed_queue_messages_ready{cluster="c", node="n1", vhost="/", queue="fast"}'
        values: 0+120x40
      - series: 'mqconsole_queue_wait_seconds{cluster="c", node="n1", vhost="/", queue="fast"}'
        values: 0+1x40
    alert_rule_test:
      - eval_time: 8m
        alertname: MqconsoleQueueGrowing
        exp_alerts:
          - exp_labels: {cluster: c, vhost: /, queue: slow, severity: warning, rule: queue-growing}
            exp_annotations:
              summary: "Queue slow (vhost /, cluster c) is growing by 8 messages per second."
              runbook_url: https://mq.example.org/runbooks/queue-growing/

  - name: a queue without consumers, beside one with consumers and one with a single message
    interval: 1m
    input_series:
      - series: 'rabbitmq_detailed_queue_messages_ready{cluster="c", node="n1", vhost="/", queue="left"}'
        values: 5x90
      - series: 'rabbitmq_detailed_queue_consumers{cluster="c", node="n1", vhost="/", queue="left"}'
        values: 0x90
      - series: 'rabbitmq_detailed_queue_messages_ready{cluster="c", node="n1", vhost="/", queue="worked"}'
        values: 5x90
      - series: 'rabbitmq_detailed_queue_consumers{cluster="c", node="n1", vhost="/", queue="worked"}'
        values: 2x90
      - series: 'rabbitmq_detailed_queue_messages_ready{cluster="c", node="n1", vhost="/", queue="single"}'
        values: 1x90
    alert_rule_test:
      - eval_time: 80m
        alertname: MqconsoleQueueWithoutConsumers
        exp_alerts:
          - exp_labels: {cluster: c, vhost: /, queue: left, severity: warning, rule: queue-without-consumers}
            exp_annotations:
              summary: "Queue left (vhost /, cluster c) has 5 messages and no consumers."
              runbook_url: https://mq.example.org/runbooks/queue-without-consumers/

  - name: consumers that hold one message each get 15 minutes
    interval: 15s
    input_series:
      - series: 'mqconsole_queue_backlog{cluster="c", node="n1", vhost="/", queue="hung"}'
        values: 1x90
      - series: 'rabbitmq_detailed_queue_messages_unacked{cluster="c", node="n1", vhost="/", queue="hung"}'
        values: 0 2x89
      - series: 'rabbitmq_detailed_queue_consumers{cluster="c", node="n1", vhost="/", queue="hung"}'
        values: 2x90
      - series: 'mqconsole_queue_messages_acked_total{cluster="c", node="n1", vhost="/", queue="hung"}'
        values: 7x90
    alert_rule_test:
      - eval_time: 15m
        alertname: MqconsoleQueueBacklog
        exp_alerts: []
      - eval_time: 19m
        alertname: MqconsoleQueueBacklog
        exp_alerts:
          - exp_labels: {cluster: c, vhost: /, queue: hung, severity: warning, rule: queue-backlog}
            exp_annotations:
              summary: "Messages in queue hung (vhost /, cluster c) are not being processed in time."
              runbook_url: https://mq.example.org/runbooks/queue-backlog/

  - name: a paused queue raises no backlog alert, but reports the pause after an hour
    interval: 1m
    input_series:
      - series: 'rabbitmq_detailed_queue_messages_ready{cluster="c", node="n1", vhost="/", queue="held"}'
        values: 5x90
      - series: 'mqconsole_queue_paused{cluster="c", node="n1", vhost="/", queue="held"}'
        values: 1x90
      - series: 'mqconsole_queue_paused_indefinitely{cluster="c", node="n1", vhost="/", queue="held"}'
        values: 1x90
    alert_rule_test:
      - eval_time: 80m
        alertname: MqconsoleQueueWithoutConsumers
        exp_alerts: []
      - eval_time: 80m
        alertname: MqconsolePauseForgotten
        exp_alerts:
          - exp_labels: {cluster: c, vhost: /, queue: held, severity: warning, rule: pause-forgotten}
            exp_annotations:
              summary: "Queue held (vhost /, cluster c) is still paused and will not resume automatically."
              runbook_url: https://mq.example.org/runbooks/pause-forgotten/

  - name: most of what is delivered was delivered before, also where the leader changed meanwhile
    interval: 15s
    input_series:
      - series: 'mqconsole_queue_messages_redelivered_total{cluster="c", node="n1", vhost="/", queue="storm"}'
        values: 0+150x20 stale
      - series: 'mqconsole_queue_messages_delivered_total{cluster="c", node="n1", vhost="/", queue="storm"}'
        values: 0+200x20 stale
      - series: 'mqconsole_queue_messages_redelivered_total{cluster="c", node="n2", vhost="/", queue="storm"}'
        values: _x20 0+150x20
      - series: 'mqconsole_queue_messages_delivered_total{cluster="c", node="n2", vhost="/", queue="storm"}'
        values: _x20 0+200x20
      - series: 'mqconsole_queue_messages_redelivered_total{cluster="c", node="n1", vhost="/", queue="calm"}'
        values: 0+3x40
      - series: 'mqconsole_queue_messages_acked_total{cluster="c", node="n1", vhost="/", queue="storm"}'
        values: 0+50x20 stale
      - series: 'mqconsole_queue_messages_acked_total{cluster="c", node="n2", vhost="/", queue="storm"}'
        values: _x20 0+50x20
      - series: 'mqconsole_queue_messages_delivered_total{cluster="c", node="n1", vhost="/", queue="calm"}'
        values: 0+4x40
    alert_rule_test:
      - eval_time: 4m
        alertname: MqconsoleRedeliveryStorm
        exp_alerts: &storm
          - exp_labels: {cluster: c, vhost: /, queue: storm, severity: warning, rule: redelivery-storm}
            exp_annotations:
              summary: "Queue storm (vhost /, cluster c) has a redelivery ratio of 75%."
              runbook_url: https://mq.example.org/runbooks/redelivery-storm/
      - eval_time: 8m
        alertname: MqconsoleRedeliveryStorm
        exp_alerts: *storm

  - name: a queue that will be full within the hour, and one that will not
    interval: 15s
    input_series:
      - series: 'mqconsole_queue_limit_ratio{cluster="c", node="n1", vhost="/", queue="soon"}'
        values: 0.55+0.004x60
      - series: 'mqconsole_queue_limit_ratio{cluster="c", node="n1", vhost="/", queue="never"}'
        values: 0.9x60
    alert_rule_test:
      - eval_time: 12m
        alertname: MqconsoleQueueLimitForecast
        exp_alerts:
          - exp_labels: {cluster: c, node: n1, vhost: /, queue: soon, severity: warning, rule: queue-limit-forecast}
            exp_annotations:
              summary: "Queue soon (vhost /, cluster c) is predicted to reach its length limit within an hour."
              runbook_url: https://mq.example.org/runbooks/queue-limit-forecast/

  - name: a cluster that does not answer is one alert, not two
    interval: 15s
    input_series:
      - series: 'mqconsole_cluster_up{cluster="gone"}'
        values: 0x20
      - series: 'mqconsole_cluster_has_quorum{cluster="gone"}'
        values: 0x20
      - series: 'mqconsole_cluster_up{cluster="half"}'
        values: 1x20
      - series: 'mqconsole_cluster_has_quorum{cluster="half"}'
        values: 0x20
    alert_rule_test:
      - eval_time: 2m
        alertname: MqconsoleNoQuorum
        exp_alerts:
          - exp_labels: {cluster: half, severity: critical, rule: no-quorum}
            exp_annotations:
              summary: "Cluster half has no quorum and cannot confirm or deliver messages."
              runbook_url: https://mq.example.org/runbooks/no-quorum/
      - eval_time: 2m
        alertname: MqconsoleClusterUnreachable
        exp_alerts:
          - exp_labels: {cluster: gone, severity: critical, rule: cluster-unreachable}
            exp_annotations:
              summary: "Cluster gone is unreachable."
              runbook_url: https://mq.example.org/runbooks/cluster-unreachable/

  - name: two nodes block the publishers of one virtual host
    interval: 15s
    input_series:
      - series: 'mqconsole_vhost_restrictions{cluster="c", node="node1", vhost="shop"}'
        values: 1x20
      - series: 'mqconsole_vhost_restrictions{cluster="c", node="node2", vhost="shop"}'
        values: 1x20
      - series: 'mqconsole_vhost_restrictions{cluster="c", node="node1", vhost="/"}'
        values: 0x20
    alert_rule_test:
      - eval_time: 2m
        alertname: MqconsolePublishersBlocked
        exp_alerts:
          - exp_labels: {cluster: c, vhost: shop, severity: warning, rule: publishers-blocked}
            exp_annotations:
              summary: "Publishers in virtual host shop (cluster c) are blocked, because it or one of its queues stores too much."
              runbook_url: https://mq.example.org/runbooks/publishers-blocked/

  - name: disks and memory near their limits
    interval: 15s
    input_series:
      - series: 'rabbitmq_disk_space_available_bytes{cluster="c", node="full"}'
        values: 5.2e7x20
      - series: 'rabbitmq_disk_space_available_limit_bytes{cluster="c", node="full"}'
        values: 5.0e7x20
      - series: 'rabbitmq_disk_space_available_bytes{cluster="c", node="free"}'
        values: 9e9x20
      - series: 'rabbitmq_disk_space_available_limit_bytes{cluster="c", node="free"}'
        values: 5.0e7x20
      - series: 'rabbitmq_process_resident_memory_bytes{cluster="c", node="full"}'
        values: 9.7e8x20
      - series: 'rabbitmq_resident_memory_limit_bytes{cluster="c", node="full"}'
        values: 1e9x20
    alert_rule_test:
      - eval_time: 2m
        alertname: MqconsoleDiskWatermark
        exp_alerts:
          - exp_labels: {cluster: c, node: full, severity: critical, rule: disk-watermark}
            exp_annotations:
              summary: "Free disk space on node full (cluster c) is near or below its limit (margin 3.846%)."
              runbook_url: https://mq.example.org/runbooks/disk-watermark/
      - eval_time: 2m
        alertname: MqconsoleMemoryWatermark
        exp_alerts:
          - exp_labels: {cluster: c, node: full, severity: critical, rule: memory-watermark}
            exp_annotations:
              summary: "Node full (cluster c) is using 97% of its memory limit."
              runbook_url: https://mq.example.org/runbooks/memory-watermark/
  - name: a standby without a recovery point or with exceptions, beside one that restarts and one without contact
    interval: 15s
    input_series:
      - series: 'mqconsole_standby_connected{cluster="stalled"}'
        values: 1x20
      - series: 'mqconsole_standby_recovery_point_unknown{cluster="stalled"}'
        values: 1x20
      - series: 'mqconsole_standby_exceptions{cluster="stalled"}'
        values: 1x20
      - series: 'mqconsole_standby_connected{cluster="restarted"}'
        values: 1x20
      - series: 'mqconsole_standby_recovery_point_unknown{cluster="restarted"}'
        values: 0x5 1x2 0x12
      - series: 'mqconsole_standby_exceptions{cluster="restarted"}'
        values: 0x5 1x2 0x12
      - series: 'mqconsole_standby_connected{cluster="lost"}'
        values: 0x20
      - series: 'mqconsole_standby_recovery_point_unknown{cluster="lost"}'
        values: 1x20
      - series: 'mqconsole_standby_exceptions{cluster="lost"}'
        values: 1x20
    alert_rule_test:
      - eval_time: 2m
        alertname: MqconsoleStandbyRecoveryPointUnknown
        exp_alerts:
          - exp_labels: {cluster: stalled, severity: warning, rule: standby-recovery-point-unknown}
            exp_annotations:
              summary: "The recovery point of stalled is unknown."
              runbook_url: https://mq.example.org/runbooks/standby-recovery-point-unknown/
      - eval_time: 2m
        alertname: MqconsoleStandbyIncomplete
        exp_alerts:
          - exp_labels: {cluster: stalled, severity: warning, rule: standby-incomplete}
            exp_annotations:
              summary: "Queues and definitions of stalled that are not replicated: 1."
              runbook_url: https://mq.example.org/runbooks/standby-incomplete/
