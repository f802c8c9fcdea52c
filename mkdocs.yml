# Build the site with "make docs". It must work offline, so it loads no fonts or scripts from other hosts.
site_name: mqconsole
site_description: A replicated AMQP 0-9-1 broker with an operations console
use_directory_urls: false
exclude_docs: |
  /hooks.py
  __pycache__/
not_in_nav: |
  /runbooks/**
  /decisions/**
hooks:
  - docs/hooks.py

theme:
  name: material
  font: false
  features:
    - content.code.copy
    - navigation.sections
    - navigation.tabs
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - tables
  - toc:
      permalink: true
      toc_depth: 3

validation:
  nav:
    omitted_files: warn
  links:
    absolute_links: warn
    anchors: warn
    unrecognized_links: warn

nav:
  - Getting started:
      - index.md
      - demo.md
      - tour.md
      - install.md
      - containers.md
      - replace-rabbitmq.md
      - comparison.md
  - How-to guides:
      - troubleshooting.md
      - Messages:
          - queues.md
          - traffic-control.md
          - message-groups.md
          - exchanges.md
          - mqtt.md
          - stomp.md
          - shovels.md
          - federation.md
          - live-tail.md
          - history.md
          - dead-letters.md
          - celery.md
      - Deployment:
          - production.md
          - protocol-listeners.md
          - compose.md
          - machines.md
          - kubernetes.md
          - cluster-formation.md
          - drills.md
          - rabbitmq.md
          - rabbitmq-releases.md
          - automation.md
      - Backups and recovery:
          - disaster-recovery.md
          - backups.md
          - point-in-time-restore.md
          - standby.md
          - disk-damage.md
      - Access:
          - access.md
          - tls.md
          - oauth2.md
          - http-authentication.md
          - console-users.md
          - sign-in.md
          - rotation.md
      - Monitoring:
          - metrics.md
          - alerts.md
          - diagnosis.md
          - alert-catalog.md
          - notifications.md
          - monitoring.md
          - runbooks.md
  - Reference:
      - configuration.md
      - rabbitmq-conf.md
      - cli.md
      - rabbitmqctl.md
      - api.md
      - management-api.md
      - management-api-differences.md
      - operations.md
      - queue-arguments.md
      - metrics-reference.md
      - limits.md
      - retention.md
      - compatibility.md
      - stability.md
      - backup-format.md
      - changelog.md
  - Concepts:
      - guarantees.md
      - faults.md
      - isolation.md
      - architecture.md
      - partitions.md
      - security.md
      - masking.md
      - applications.md
      - performance.md
      - benchmark-results.md
      - benchmark-sweeps.md
  - Contributing:
      - contributing.md
      - testing.md
      - benchmarks.md
      - soak-test.md
      - developing-operations.md
      - developing-pages.md
      - broker.md
      - control-api.md
      - formats.md
      - documentation.md
      - releasing.md
      - decisions.md
      - security-policy.md
