# Build the site with "make docs". It must work offline, so it loads no fonts or scripts from other hosts.
site_name: mqconsole
site_description: A replicated AMQP 0-9-1 broker with an operations console
use_directory_urls: false
exclude_docs: |
  /hooks.py
  __pycache__/
not_in_nav: |
  /runbooks/**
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
      - getting-started/django-celery.md
      - getting-started/demo.md
      - getting-started/tour.md
      - getting-started/install.md
      - getting-started/containers.md
      - getting-started/replace-rabbitmq.md
      - getting-started/comparison.md
  - Guides:
      - guides/troubleshooting.md
      - Messages:
          - guides/queues.md
          - guides/traffic-control.md
          - guides/message-groups.md
          - guides/scheduled-messages.md
          - guides/exchanges.md
          - guides/mqtt.md
          - guides/stomp.md
          - guides/shovels.md
          - guides/federation.md
          - guides/live-tail.md
          - guides/history.md
          - guides/dead-letters.md
          - guides/celery.md
          - guides/application-tests.md
      - Deployment:
          - guides/production.md
          - guides/protocol-listeners.md
          - guides/compose.md
          - guides/machines.md
          - guides/kubernetes.md
          - guides/cluster-formation.md
          - guides/drills.md
          - guides/rabbitmq.md
          - guides/automation.md
      - Backups and recovery:
          - guides/disaster-recovery.md
          - guides/backups.md
          - guides/point-in-time-restore.md
          - guides/standby.md
          - guides/disk-damage.md
      - Access:
          - guides/access.md
          - guides/tls.md
          - guides/oauth2.md
          - guides/http-authentication.md
          - guides/console-users.md
          - guides/sign-in.md
          - guides/rotation.md
      - Monitoring:
          - guides/metrics.md
          - guides/alerts.md
          - guides/diagnosis.md
          - guides/notifications.md
          - guides/monitoring.md
          - guides/runbooks.md
  - Reference:
      - reference/configuration.md
      - reference/rabbitmq-conf.md
      - reference/cli.md
      - reference/rabbitmqctl.md
      - reference/api.md
      - reference/management-api.md
      - reference/management-api-differences.md
      - reference/operations.md
      - reference/queue-arguments.md
      - reference/metrics-reference.md
      - reference/alert-catalog.md
      - reference/limits.md
      - reference/boundaries.md
      - reference/retention.md
      - reference/compatibility.md
      - reference/rabbitmq-releases.md
      - reference/stability.md
      - reference/backup-format.md
      - changelog.md
      - Details of features:
          - reference/queue-behavior.md
          - reference/mqtt-behavior.md
          - reference/shovel-behavior.md
          - reference/backup-behavior.md
          - reference/rabbitmq-operations.md
          - reference/migration.md
      - Behavior and performance:
          - reference/guarantees.md
          - reference/isolation.md
          - reference/partitions.md
          - reference/security.md
          - reference/masking.md
          - reference/applications.md
          - reference/performance.md
          - reference/benchmark-results.md
          - reference/benchmark-sweeps.md
  - Design:
      - design/index.md
      - design/replication.md
      - design/partitions.md
      - design/storage.md
      - design/queues.md
      - design/scheduling.md
      - design/performance.md
      - design/protocols.md
      - design/deployment.md
      - design/recovery.md
      - design/console.md
      - design/operations.md
      - design/messages.md
      - design/monitoring.md
      - design/dependencies.md
  - Internals:
      - internals/architecture.md
      - contributing.md
      - internals/testing.md
      - internals/simulators.md
      - internals/faults.md
      - internals/benchmarks.md
      - internals/soak-test.md
      - internals/developing-operations.md
      - internals/developing-pages.md
      - internals/developing-statistics.md
      - internals/control-api.md
      - internals/formats.md
      - internals/documentation.md
      - internals/releasing.md
      - security-policy.md
