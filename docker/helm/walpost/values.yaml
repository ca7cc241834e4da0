# `walpost docs kubernetes` explains these values.

image:
  # Required: where you pushed the image.
  repository: ""
  # Empty: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# One entry for each database. Each runs a publisher and a standby.
publishers: []
# - name: orders
#   shards: 1                 # more divide the table among as many publishers; read `walpost docs shards` before you change it
#   audit: true               # false leaves this publisher out of `audit` below
#   secrets: [orders-db]      # each key of such a Secret is the file /run/secrets/orders-db/KEY
#   config: |                 # walpost.toml
#     [postgres]
#     url = "postgres://walpost@db.example.com/orders"
#     password_file = "/run/secrets/orders-db/password"
#     [[outbox]]
#     table = "public.outbox"
#     [kafka]                 # or [rabbitmq]
#     brokers = "kafka1.example.com:9092,kafka2.example.com:9092,kafka3.example.com:9092"

# One entry for each consumer, with the same settings. Its config has one [[consumer]].
consumers: []

# What an entry does not set itself. A setting of an entry replaces the whole value here.
defaults:
  replicas: 2
  secrets: []
  env: []
  # As in a pod. An init container with `restartPolicy: Always` is a sidecar, such as one that renews a token.
  volumes: []
  volumeMounts: []
  initContainers: []
  # Runs `walpost init` in a Job, again whenever the image or the entry changes.
  init: true
  # With --create-table, for publishers.
  createTable: false
  # Longer than delivery.shutdown_grace.
  terminationGracePeriodSeconds: 30
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 512Mi}
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []

# A CronJob that runs `walpost audit` for each publisher to Kafka, and for each of its shards. See `walpost docs find`.
audit:
  enabled: false
  schedule: "17 3 * * *"
  # Two hours more than a day, so that consecutive runs overlap.
  args: [--from, 26h, --memory, 256MiB]
  activeDeadlineSeconds: 7200
  # --memory bounds only the event ids. The rest is for the Kafka client.
  resources:
    requests: {cpu: 100m, memory: 512Mi}
    limits: {memory: 512Mi}

serviceAccount:
  # Empty: the chart makes one.
  name: ""
  # Such as the role of a workload identity.
  annotations: {}

# These two need the Prometheus Operator. `labels` are those that its selectors ask for.
podMonitor:
  enabled: false
  interval: 30s
  labels: {}
prometheusRule:
  enabled: false
  labels: {}
