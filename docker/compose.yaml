# PostgreSQL, Kafka and walpost, for trying out: docker compose -f docker/compose.yaml up --build --wait
# The first build compiles walpost, which needs 5 GB of memory.
#
#   web UI       http://127.0.0.1:9464, with the admin token "trial"    TRIAL_HTTP_PORT chooses another port
#   PostgreSQL   postgres://app:app@127.0.0.1:15432/walpost             TRIAL_POSTGRES_PORT
#   Kafka        127.0.0.1:19092                                        TRIAL_KAFKA_PORT
#
# Then an event, and a look at it:
#   docker compose -f docker/compose.yaml exec postgres psql -U app -d walpost -c \
#     "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', '1', 'OrderPlaced', '{}')"
#   docker compose -f docker/compose.yaml exec kafka /opt/kafka/bin/kafka-console-consumer.sh \
#     --bootstrap-server kafka:9092 --topic outbox.event.order --from-beginning
#
# With --profile monitoring also Prometheus at http://127.0.0.1:9090 and Grafana at http://127.0.0.1:3000, with alerts and dashboard.
#
# Keep the ports on 127.0.0.1: the passwords and the token are in this file, and Kafka asks for no login.
name: walpost

services:
  postgres:
    image: postgres:15-bookworm
    command: [postgres, -c, wal_level=logical]
    environment:
      POSTGRES_USER: walpost
      POSTGRES_PASSWORD: walpost
      POSTGRES_DB: walpost
    # Not 5432, and for Kafka not 9092, because a developer's machine often uses those already.
    ports: ["127.0.0.1:${TRIAL_POSTGRES_PORT:-15432}:5432"]
    volumes: ["postgres:/var/lib/postgresql/data", "./app-role.sql:/docker-entrypoint-initdb.d/app-role.sql:ro"]
    healthcheck:
      # By TCP: the image's first start has a server that listens on the socket alone.
      test: [CMD, pg_isready, -h, 127.0.0.1, -U, walpost]
      interval: 2s
      retries: 30

  kafka:
    image: apache/kafka:4.1.0
    environment:
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_NODE_ID: 1
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@localhost:9093
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      # A client connects to the address that its listener advertises, so containers and the host need one each.
      KAFKA_LISTENERS: PLAINTEXT://:9092,CONTROLLER://:9093,HOST://:9094
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://kafka:9092,HOST://127.0.0.1:${TRIAL_KAFKA_PORT:-19092}
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,HOST:PLAINTEXT
      KAFKA_AUTO_CREATE_TOPICS_ENABLE: "false"
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: 1
      KAFKA_LOG_DIRS: /var/lib/kafka/data
    ports: ["127.0.0.1:${TRIAL_KAFKA_PORT:-19092}:9094"]
    volumes: ["kafka:/var/lib/kafka/data"]
    healthcheck:
      # Only the port, because Kafka's own tools start a JVM, which costs seconds of CPU for each check.
      test: [CMD, bash, -c, ": < /dev/tcp/127.0.0.1/9092"]
      interval: 2s
      retries: 60

  # Runs only when it is named. walpost creates each topic at its first event, and this creates one before that.
  topics:
    image: apache/kafka:4.1.0
    profiles: [topics]
    command: >-
      /opt/kafka/bin/kafka-topics.sh --bootstrap-server kafka:9092
      --create --if-not-exists --topic outbox.event.order --partitions 3
    depends_on:
      kafka: {condition: service_healthy}

  # No `image` here or below: two builds that run at once fail if they export the same name.
  init:
    build: &build {context: .., dockerfile: docker/Dockerfile}
    command: [init, --create-table]
    environment: &servers
      DATABASE_URL: postgres://walpost:walpost@postgres:5432/walpost
      KAFKA_BROKERS: kafka:9092
    volumes: &config ["./walpost.toml:/etc/walpost/walpost.toml:ro"]
    depends_on:
      postgres: {condition: service_healthy}

  walpost:
    build: *build
    environment:
      <<: *servers
      # Without a token, the web UI shows no payloads or causes of errors, and changes no dead letter.
      WALPOST_HTTP__ADMIN_TOKEN_FILE: /etc/walpost/admin-token
    volumes: *config
    configs: [{source: admin-token, target: /etc/walpost/admin-token}]
    ports: ["127.0.0.1:${TRIAL_HTTP_PORT:-9464}:9464"]
    restart: unless-stopped
    healthcheck:
      test: [CMD, walpost, status, --live]
      interval: 10s
    # Longer than delivery.shutdown_grace.
    stop_grace_period: 30s
    depends_on:
      init: {condition: service_completed_successfully}
      kafka: {condition: service_healthy}

  prometheus:
    image: prom/prometheus:v3.5.0
    profiles: [monitoring]
    ports: ["127.0.0.1:9090:9090"]
    volumes: ["./prometheus:/etc/prometheus/rules:ro"]
    configs: [{source: prometheus, target: /etc/prometheus/prometheus.yml}]

  grafana:
    image: grafana/grafana:12.0.2
    profiles: [monitoring]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Admin
    ports: ["127.0.0.1:3000:3000"]
    volumes: ["./grafana:/var/lib/grafana/dashboards:ro"]
    configs:
      - {source: grafana-source, target: /etc/grafana/provisioning/datasources/walpost.yaml}
      - {source: grafana-dashboards, target: /etc/grafana/provisioning/dashboards/walpost.yaml}

configs:
  admin-token:
    content: trial
  prometheus:
    content: |
      global: {scrape_interval: 15s, evaluation_interval: 15s}
      rule_files: [/etc/prometheus/rules/walpost.rules.yml]
      scrape_configs:
        - job_name: walpost
          static_configs: [{targets: ["walpost:9464"]}]
  grafana-source:
    content: |
      apiVersion: 1
      datasources:
        - {name: Prometheus, type: prometheus, url: "http://prometheus:9090", isDefault: true}
  grafana-dashboards:
    content: |
      apiVersion: 1
      providers:
        - {name: walpost, type: file, options: {path: /var/lib/grafana/dashboards}}

volumes:
  postgres:
  kafka:
