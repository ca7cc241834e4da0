# Makes the volumes that docker/compose.yaml of version 0.6.0 made. Do not adapt the servers to the current file: the
# test is whether that file can take them over. The publisher is the current build; scripts/trials/upgrade tests older ones.
services:
  postgres:
    image: postgres:15-bookworm
    command: [postgres, -c, wal_level=logical]
    environment: {POSTGRES_USER: walpost, POSTGRES_PASSWORD: walpost, POSTGRES_DB: walpost}
    volumes: ["postgres:/var/lib/postgresql/data", "../../../docker/app-role.sql:/docker-entrypoint-initdb.d/app-role.sql:ro"]
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1, -U, walpost], interval: 2s, retries: 30}

  kafka:
    image: apache/kafka:4.1.0
    environment:
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_NODE_ID: 1
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@localhost:9093
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_LISTENERS: PLAINTEXT://:9092,CONTROLLER://:9093
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://kafka:9092
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT
      KAFKA_AUTO_CREATE_TOPICS_ENABLE: "false"
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: 1
      KAFKA_LOG_DIRS: /var/lib/kafka/data
    volumes: ["kafka:/var/lib/kafka/data"]
    healthcheck:
      test: [CMD, /opt/kafka/bin/kafka-broker-api-versions.sh, --bootstrap-server, localhost:9092]
      interval: 5s
      retries: 20

  topics:
    image: apache/kafka:4.1.0
    command: /opt/kafka/bin/kafka-topics.sh --bootstrap-server kafka:9092 --create --topic outbox.event.order --partitions 3
    depends_on:
      kafka: {condition: service_healthy}

  init:
    image: ${COMPOSE_PROJECT_NAME}-walpost
    command: [init, --create-table]
    environment: &settings
      DATABASE_URL: postgres://walpost:walpost@postgres:5432/walpost
      KAFKA_BROKERS: kafka:9092
      WALPOST_OUTBOX__0__TABLE: public.outbox
      WALPOST_OUTBOX__0__TOPIC: outbox.event.{aggregate_type}
      WALPOST_OUTBOX__0__ON_POISON: stop
      # Version 0.6.0 waited five minutes for a missing topic before it paused.
      WALPOST_DELIVERY__SETUP_RETRY_FOR: 1s
    depends_on:
      postgres: {condition: service_healthy}

  walpost:
    image: ${COMPOSE_PROJECT_NAME}-walpost
    environment: *settings
    depends_on:
      init: {condition: service_completed_successfully}
      topics: {condition: service_completed_successfully}

volumes:
  postgres:
  kafka:
