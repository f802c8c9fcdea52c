# Three broker nodes, the console and PostgreSQL. See docs/guides/compose.md.
#
#   make image
#   sh deploy/create-secrets.sh
#   cd deploy && docker compose up --detach --wait
name: mqconsole

x-mqconsole: &mqconsole
  image: ${MQ_IMAGE:-mqconsole}
  user: "999:999"
  restart: unless-stopped
  read_only: true
  tmpfs: ["/tmp:mode=1777"]
  cap_drop: [ALL]
  security_opt: [no-new-privileges]
  stop_grace_period: 60s
  healthcheck:
    # Images up to 1.0.0rc1 have only the slower command.
    test: [CMD-SHELL, "if command -v mqconsole-health >/dev/null; then mqconsole-health serving; else mqconsole cluster health serving; fi"]
    interval: 10s
    timeout: 15s
    start_period: 5m

x-cluster-settings: &cluster-settings
  MQ_PEERS: node1,node2,node3
  MQ_JOIN_SECRET_FILE: /run/secrets/join-secret

x-node-settings: &node-settings
  <<: *cluster-settings
  MQ_CONSOLE_URL: http://console:8000
  # The first start creates this user instead of guest. Without tags, it can use only AMQP.
  MQ_DEFAULT_USER: app
  MQ_DEFAULT_USER_TAGS: none
  MQ_DEFAULT_PASSWORD_FILE: /run/secrets/broker-password
  # The broker from which definitions are imported may still run their shovels and federation links.
  MQ_IMPORTED_LINKS: paused
  # With the console's store and key, the nodes write the continuous archive while the console is down.
  MQ_BACKUPS: /mnt/backups/backups
  MQ_BACKUP_KEY_FILE: /run/secrets/backup-key

# The nodes do not depend on each other: none of them is healthy until a majority runs.
x-node: &node
  <<: *mqconsole
  command: [mqconsole, cluster, run]
  secrets: [join-secret, broker-password, backup-key]

services:
  node1:
    <<: *node
    hostname: node1
    environment: {<<: *node-settings, MQ_HOST: node1}
    volumes: ["node1:/var/lib/rabbitmq", "backups:/mnt/backups"]
    ports: ["${MQ_PUBLISH_ADDRESS:-127.0.0.1}:5672:5672", "${MQ_PUBLISH_ADDRESS:-127.0.0.1}:15672:15672"]

  node2:
    <<: *node
    hostname: node2
    environment: {<<: *node-settings, MQ_HOST: node2}
    volumes: ["node2:/var/lib/rabbitmq", "backups:/mnt/backups"]
    ports: ["${MQ_PUBLISH_ADDRESS:-127.0.0.1}:5673:5672", "${MQ_PUBLISH_ADDRESS:-127.0.0.1}:15673:15672"]

  node3:
    <<: *node
    hostname: node3
    environment: {<<: *node-settings, MQ_HOST: node3}
    volumes: ["node3:/var/lib/rabbitmq", "backups:/mnt/backups"]
    ports: ["${MQ_PUBLISH_ADDRESS:-127.0.0.1}:5674:5672", "${MQ_PUBLISH_ADDRESS:-127.0.0.1}:15674:15672"]

  console:
    <<: *mqconsole
    command: [mqconsole, console, run]
    depends_on:
      postgres: {condition: service_healthy}
    environment:
      <<: *cluster-settings
      # The console's state is in PostgreSQL, so its volume holds only the backups.
      MQ_HOME: /tmp/mqconsole
      MQ_BACKUPS: /var/lib/rabbitmq/backups
      MQ_HTTP_HOST: 0.0.0.0
      # The image's default would make every broker administrator a console administrator.
      MQ_BROKER_SIGN_IN: "no"
      MQ_ALLOWED_HOSTS: ${MQ_ALLOWED_HOSTS:-localhost,127.0.0.1,console}
      DATABASE_URL: postgres://mqconsole@postgres/mqconsole
      DATABASE_PASSWORD_FILE: /run/secrets/database-password
      MQ_ADMIN_PASSWORD_FILE: /run/secrets/admin-password
      MQ_SECRET_KEY_FILE: /run/secrets/secret-key
      MQ_BACKUP_KEY_FILE: /run/secrets/backup-key
    secrets: [join-secret, database-password, admin-password, secret-key, backup-key]
    volumes: ["backups:/var/lib/rabbitmq"]
    ports: ["${MQ_PUBLISH_ADDRESS:-127.0.0.1}:8000:8000"]

  postgres:
    image: postgres:15
    restart: unless-stopped
    read_only: true
    tmpfs: ["/tmp:mode=1777", "/var/run/postgresql:mode=1777"]
    security_opt: [no-new-privileges]
    environment:
      POSTGRES_USER: mqconsole
      POSTGRES_PASSWORD_FILE: /run/secrets/database-password
    secrets: [database-password]
    volumes: ["database:/var/lib/postgresql/data"]
    healthcheck:
      # Check over TCP, because the temporary server that creates the database listens only on a Unix socket.
      test: [CMD, pg_isready, --host=127.0.0.1, --username=mqconsole]
      interval: 5s
      start_period: 5m

secrets:
  admin-password: {file: secrets/admin-password}
  backup-key: {file: secrets/backup-key}
  broker-password: {file: secrets/broker-password}
  database-password: {file: secrets/database-password}
  join-secret: {file: secrets/join-secret}
  secret-key: {file: secrets/secret-key}

volumes:
  node1:
  node2:
  node3:
  backups:
  database:
