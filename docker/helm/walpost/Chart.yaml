apiVersion: v2
name: walpost
description: Publishes PostgreSQL outbox tables to Kafka from the write-ahead log, and applies each event once
type: application
version: 0.10.0
appVersion: 0.10.0
kubeVersion: ">=1.27.0-0"
