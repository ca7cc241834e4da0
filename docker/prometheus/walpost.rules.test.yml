# promtool test rules docker/prometheus/walpost.rules.test.yml
#
# For each alert something that fires it, with its texts as people get them, and something close to it that does not.
rule_files: [walpost.rules.yml]
evaluation_interval: 1m
tests:
  - name: WalpostDown
    interval: 1m
    input_series:
      - series: 'up{job="walpost",instance="a:9464"}'
        values: 0x10
      - series: 'up{job="walpost-fine",instance="b:9464"}'
        values: 1x10
      - series: 'up{job="walpost-pair",instance="a:9464"}'
        values: 0x10
      - series: 'up{job="walpost-pair",instance="b:9464"}'
        values: 0x10
    alert_rule_test:
      - alertname: WalpostDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: walpost, instance: "a:9464", severity: critical}
            exp_annotations:
              summary: "walpost at a:9464 does not answer"
              description: "While no publisher of a slot runs, no event reaches Kafka, and PostgreSQL keeps WAL. While no process of a consumer runs, its events are not applied."
              command: walpost status
              runbook: docs/operate/operations.md#start-and-stop
          - exp_labels: {job: walpost-pair, severity: critical}
            exp_annotations:
              summary: "No process of walpost-pair answers"
              description: "While no publisher of a slot runs, no event reaches Kafka, and PostgreSQL keeps WAL. While no process of a consumer runs, its events are not applied."
              command: walpost status
              runbook: docs/operate/operations.md#start-and-stop
  - name: WalpostAbsent
    interval: 1m
    input_series:
      - series: 'up{job="walpost-gone",instance="a:9464"}'
        values: 1x5 stale
      - series: 'up{job="walpost-fine",instance="b:9464"}'
        values: 1x5 stale
      - series: 'up{job="walpost-fine",instance="c:9464"}'
        values: 1x20
    alert_rule_test:
      - alertname: WalpostAbsent
        eval_time: 5m
        exp_alerts: []
      - alertname: WalpostAbsent
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: walpost-gone, severity: critical}
            exp_annotations:
              summary: "Prometheus has no target of walpost-gone"
              description: "Service discovery lists none of its processes, so no other alert can fire for it. A job that was removed on purpose is forgotten after a day."
              command: walpost status
              runbook: docs/operate/operations.md#start-and-stop
  - name: WalpostAbsent without any job
    interval: 1m
    input_series:
      - series: 'up{job="other",instance="a:9100"}'
        values: 1x10
    alert_rule_test:
      - alertname: WalpostAbsent
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "Prometheus has no target of walpost"
              description: "Service discovery lists none of its processes, so no other alert can fire for it. A job that was removed on purpose is forgotten after a day."
              command: walpost status
              runbook: docs/operate/operations.md#start-and-stop
  - name: WalpostNoPublisher
    interval: 1m
    input_series:
      - series: 'walpost_role{job="walpost",instance="a:9464",role="publisher"}'
        values: 0x10
      - series: 'walpost_role{job="walpost-fine",instance="b:9464",role="publisher"}'
        values: 1x10
      - series: 'walpost_role{job="walpost-fine",instance="c:9464",role="publisher"}'
        values: 0x10
    alert_rule_test:
      - alertname: WalpostNoPublisher
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: walpost, severity: critical}
            exp_annotations:
              summary: "No process of walpost publishes"
              description: "Processes run, but none reads the slot: no event reaches Kafka, and PostgreSQL keeps WAL."
              command: walpost status
              runbook: docs/operate/operations.md#when-the-publisher-pauses
  - name: WalpostNoPublisher with its reason
    interval: 1m
    input_series:
      - series: 'walpost_role{job="walpost",instance="a:9464",role="publisher"}'
        values: 0x10
      - series: 'walpost_not_ready{job="walpost",instance="a:9464",reason="paused"}'
        values: 1x10
      - series: 'walpost_not_ready{job="walpost",instance="b:9464",reason="postgres"}'
        values: 1x10
      - series: 'walpost_not_ready{job="walpost",instance="c:9464",reason="postgres"}'
        values: 1x10
    alert_rule_test:
      - alertname: WalpostNoPublisher
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: walpost, severity: critical}
            exp_annotations:
              summary: "No process of walpost publishes: the publisher has paused, and needs an operator; PostgreSQL cannot be reached or queried"
              description: "Processes run, but none reads the slot: no event reaches Kafka, and PostgreSQL keeps WAL."
              command: walpost status
              runbook: docs/operate/operations.md#when-the-publisher-pauses
  - name: WalpostBackfill
    interval: 1m
    input_series:
      - series: 'walpost_backfill_rows_sent{job="walpost",instance="a:9464"}'
        values: 0+1000x10
      - series: 'walpost_backfill_rows_sent{job="walpost-fine",instance="b:9464"}'
        values: 0+1000x3 stale
    alert_rule_test:
      - alertname: WalpostBackfill
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: walpost, severity: warning}
            exp_annotations:
              summary: "New events of walpost wait for a backfill, which has published 6k rows"
              description: "They follow when it has ended, and PostgreSQL keeps WAL until then. The command shows how many rows are left."
              command: walpost status
              runbook: docs/operate/recovery.md#during-a-backfill
  - name: WalpostNotReady
    interval: 1m
    input_series:
      - series: 'walpost_ready{job="walpost",instance="a:9464"}'
        values: 0x10
      - series: 'walpost_ready{job="walpost-fine",instance="b:9464"}'
        values: 1x10
      - series: 'walpost_ready{job="walpost-fine",instance="c:9464"}'
        values: 0x10
    alert_rule_test:
      - alertname: WalpostNotReady
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: walpost, severity: critical}
            exp_annotations:
              summary: "No process of walpost is ready"
              description: "Events wait, some or all of them. The first line of the command says why."
              command: walpost status
              runbook: docs/operate/operations.md#check-the-status
  - name: WalpostNotReady with its reason
    interval: 1m
    input_series:
      - series: 'walpost_ready{job="walpost",instance="a:9464"}'
        values: 0x10
      - series: 'walpost_not_ready{job="walpost",instance="a:9464",reason="stalled"}'
        values: 1x3 0x6
      - series: 'walpost_not_ready{job="walpost",instance="a:9464",reason="kafka"}'
        values: 0x3 1x6
      - series: 'walpost_not_ready{job="walpost",instance="b:9464",reason="standby"}'
        values: 1x10
      - series: 'walpost_not_ready{job="walpost-other",instance="c:9464",reason="postgres"}'
        values: 1x10
    alert_rule_test:
      - alertname: WalpostNotReady
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: walpost, severity: critical}
            exp_annotations:
              summary: "No process of walpost is ready: Kafka is unavailable"
              description: "Events wait, some or all of them. The first line of the command says why."
              command: walpost status
              runbook: docs/operate/operations.md#check-the-status
  - name: WalpostNotReady for two primaries, although a backfill advances
    interval: 1m
    input_series:
      - series: 'walpost_ready{job="walpost",instance="a:9464"}'
        values: 0x10
      - series: 'walpost_not_ready{job="walpost",instance="a:9464",reason="two_primaries"}'
        values: 1x10
      - series: 'walpost_backfill_rows_sent{job="walpost",instance="a:9464"}'
        values: 0+1000x10
    alert_rule_test:
      - alertname: WalpostNotReady
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: walpost, severity: critical}
            exp_annotations:
              summary: "No process of walpost is ready: two PostgreSQL servers are primaries"
              description: "Events wait, some or all of them. The first line of the command says why."
              command: walpost status
              runbook: docs/operate/operations.md#check-the-status
  - name: WalpostSlotLost
    interval: 1m
    input_series:
      - series: 'walpost_slot_wal_status{job="walpost",instance="a:9464",status="unreserved"}'
        values: 1x10
      - series: 'walpost_slot_wal_status{job="walpost-fine",instance="b:9464",status="extended"}'
        values: 1x10
      - series: 'walpost_slot_wal_status{job="walpost-fine",instance="b:9464",status="lost"}'
        values: 0x10
    alert_rule_test:
      - alertname: WalpostSlotLost
        eval_time: 0m
        exp_alerts:
          - exp_labels: {job: walpost, status: unreserved, severity: critical}
            exp_annotations:
              summary: "The slot of walpost is unreserved"
              description: "unreserved: the next checkpoint of PostgreSQL removes WAL that the slot needs, unless the publisher catches up before. lost: it is gone, and events have to be published again from the table."
              command: walpost recover --dry-run
              runbook: docs/operate/incidents.md#the-slot-is-lost
  - name: WalpostSlotNearLimit
    interval: 1m
    input_series:
      - series: 'walpost_slot_limit_seconds{job="walpost",instance="a:9464"}'
        values: 1800x10
      - series: 'walpost_slot_limit_seconds{job="walpost-fine",instance="b:9464"}'
        values: 7200x10
    alert_rule_test:
      - alertname: WalpostSlotNearLimit
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: walpost, severity: critical}
            exp_annotations:
              summary: "The slot of walpost is lost in 30m 0s"
              description: "Its WAL reaches max_slot_wal_keep_size at the present rate, or nothing reads it and it reaches idle_replication_slot_timeout. The command names the cause."
              command: walpost status
              runbook: docs/operate/incidents.md#the-slot-fills-up
  - name: WalpostSlotFilling
    interval: 1m
    input_series:
      - series: 'walpost_slot_limit_seconds{job="walpost",instance="a:9464"}'
        values: 7200x10
      - series: 'walpost_slot_limit_seconds{job="walpost-fine",instance="b:9464"}'
        values: 86400x10
    alert_rule_test:
      - alertname: WalpostSlotFilling
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: walpost, severity: warning}
            exp_annotations:
              summary: "The slot of walpost is lost in 2h 0m 0s"
              description: "Its WAL reaches max_slot_wal_keep_size at the present rate, or nothing reads it and it reaches idle_replication_slot_timeout. The command names the cause."
              command: walpost status
              runbook: docs/operate/incidents.md#the-slot-fills-up
  - name: WalpostSlotUnlimited
    interval: 1m
    input_series:
      - series: 'walpost_slot_retained_wal_bytes{job="walpost",instance="a:9464"}'
        values: 21474836480x20
      - series: 'walpost_slot_retained_wal_bytes{job="walpost-fine",instance="b:9464"}'
        values: 21474836480x20
      - series: 'walpost_slot_limit_bytes{job="walpost-fine",instance="b:9464"}'
        values: 107374182400x20
    alert_rule_test:
      - alertname: WalpostSlotUnlimited
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: walpost, severity: warning}
            exp_annotations:
              summary: "PostgreSQL keeps 20GiB of WAL for the slot of walpost, without a limit"
              description: "This goes on until the disk of the database is full."
              command: walpost check
              runbook: docs/operate/incidents.md#the-slot-fills-up
  - name: WalpostSlotStuck
    interval: 1m
    input_series:
      # The publisher ends, and its standby goes on reporting: one alert.
      - series: 'walpost_slot_confirmed_lsn_bytes{job="walpost",instance="a:9464"}'
        values: 9000x7 stale
      - series: 'walpost_slot_confirmed_lag_bytes{job="walpost",instance="a:9464"}'
        values: 0+5000x7 stale
      - series: 'walpost_slot_confirmed_lsn_bytes{job="walpost",instance="b:9464"}'
        values: 9000x20
      - series: 'walpost_slot_confirmed_lag_bytes{job="walpost",instance="b:9464"}'
        values: 0+4900x20
      # An idle outbox on a busy server.
      - series: 'walpost_slot_confirmed_lsn_bytes{job="walpost-idle",instance="a:9464"}'
        values: 0+5000x20
      - series: 'walpost_slot_confirmed_lag_bytes{job="walpost-idle",instance="a:9464"}'
        values: 100+1x20
      # An idle server, with a record that the slot has not passed.
      - series: 'walpost_slot_confirmed_lsn_bytes{job="walpost-quiet",instance="a:9464"}'
        values: 9000x20
      - series: 'walpost_slot_confirmed_lag_bytes{job="walpost-quiet",instance="a:9464"}'
        values: 56x20
      # The first write after a long time.
      - series: 'walpost_slot_confirmed_lsn_bytes{job="walpost-wakes",instance="a:9464"}'
        values: 9000x11 14000x8
      - series: 'walpost_slot_confirmed_lag_bytes{job="walpost-wakes",instance="a:9464"}'
        values: 0x10 5000 0x8
      # A publisher that falls behind.
      - series: 'walpost_slot_confirmed_lsn_bytes{job="walpost-slow",instance="a:9464"}'
        values: 0+1000x20
      - series: 'walpost_slot_confirmed_lag_bytes{job="walpost-slow",instance="a:9464"}'
        values: 0+5000x20
      # A backfill.
      - series: 'walpost_slot_confirmed_lsn_bytes{job="walpost-backfill",instance="a:9464"}'
        values: 9000x20
      - series: 'walpost_slot_confirmed_lag_bytes{job="walpost-backfill",instance="a:9464"}'
        values: 0+5000x20
      - series: 'walpost_backfill_rows_sent{job="walpost-backfill",instance="a:9464"}'
        values: 0+100x20
    alert_rule_test:
      - alertname: WalpostSlotStuck
        eval_time: 9m
        exp_alerts: []
      - alertname: WalpostSlotStuck
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: walpost, severity: warning}
            exp_annotations:
              summary: "The slot of walpost does not advance although the WAL does"
              description: "PostgreSQL keeps all new WAL for it, even if events are published. The command says what holds the slot."
              command: walpost status
              runbook: docs/operate/incidents.md#the-slot-fills-up
  - name: WalpostStalled
    interval: 1m
    input_series:
      - series: 'walpost_oldest_unpublished_seconds{job="walpost",instance="a:9464"}'
        values: 360+60x10
      - series: 'walpost_oldest_unpublished_seconds{job="walpost-fine",instance="b:9464"}'
        values: 20x10
    alert_rule_test:
      - alertname: WalpostStalled
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: walpost, severity: critical}
            exp_annotations:
              summary: "An event of walpost has waited for 9m 0s"
              description: "Consumers miss it and what comes after it. The command says what it waits for."
              command: walpost status
              runbook: docs/operate/incidents.md#nothing-is-published
  - name: WalpostTopicWaiting
    interval: 1m
    input_series:
      - series: 'walpost_waiting_rows{job="walpost",instance="a:9464",topic="orders"}'
        values: 7x10
      - series: 'walpost_waiting_rows{job="walpost-fine",instance="b:9464",topic="orders"}'
        values: 7 7 0x10
    alert_rule_test:
      - alertname: WalpostTopicWaiting
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: walpost, topic: orders, severity: warning}
            exp_annotations:
              summary: "7 events wait for topic orders"
              description: "The topic is missing or may not be written to. Its events become dead letters, which are published once it accepts records. The command prints what creates it or grants the right."
              command: walpost check
              runbook: docs/operate/incidents.md#kafka-doesnt-accept-events
  - name: WalpostDeadLetters
    interval: 1m
    input_series:
      - series: 'walpost_dead_letters{job="walpost",instance="a:9464",status="dead"}'
        values: 2x10
      - series: 'walpost_dead_letters{job="walpost-fine",instance="b:9464",status="dead"}'
        values: 0x10
      - series: 'walpost_dead_letters{job="walpost-fine",instance="b:9464",status="resolved"}'
        values: 9x10
    alert_rule_test:
      - alertname: WalpostDeadLetters
        eval_time: 0m
        exp_alerts:
          - exp_labels: {job: walpost, status: dead, severity: warning}
            exp_annotations:
              summary: "2 events of walpost failed at their last retry"
              description: "They are not published until an operator replays or ignores them, and later events of their keys wait behind them."
              command: walpost dead-letters list --status dead
              runbook: docs/operate/dead-letters.md#repair-then-publish
  - name: WalpostDeadLettersGrow
    interval: 1m
    input_series:
      - series: 'walpost_dead_letters{job="walpost",instance="a:9464",status="pending"}'
        values: 0+2x40
      - series: 'walpost_dead_letters{job="walpost-fine",instance="b:9464",status="pending"}'
        values: 50x40
    alert_rule_test:
      - alertname: WalpostDeadLettersGrow
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: walpost, instance: "a:9464", status: pending, severity: warning}
            exp_annotations:
              summary: "30 more events of walpost failed within 15 minutes"
              description: "They are retried unless dead_letters.retry_after is empty. So many have a common cause: a topic, a limit, a change of the application."
              command: walpost dead-letters list --since 15m
              runbook: docs/operate/dead-letters.md#repair-then-publish
  - name: WalpostDeadLetterOld
    interval: 1m
    input_series:
      - series: 'walpost_oldest_dead_letter_seconds{job="walpost",instance="a:9464"}'
        values: 0+60x3 stale
      # The age survives a take-over.
      - series: 'walpost_oldest_dead_letter_seconds{job="walpost",instance="b:9464"}'
        values: _x5 300+60x40
      # Some dead letter is always open, but none for long.
      - series: 'walpost_oldest_dead_letter_seconds{job="walpost-fine",instance="a:9464"}'
        values: 0+60x7 60+60x7 0x20
    alert_rule_test:
      - alertname: WalpostDeadLetterOld
        eval_time: 10m
        exp_alerts: []
      - alertname: WalpostDeadLetterOld
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: walpost, severity: warning}
            exp_annotations:
              summary: "A dead letter of walpost has been open for 11m 0s"
              description: "Its event is not published. Its next retry may be hours away, or it may have none."
              command: walpost dead-letters list
              runbook: docs/operate/dead-letters.md#repair-then-publish
  - name: WalpostKeysHeld
    interval: 1m
    input_series:
      - series: 'walpost_held_keys{job="walpost",instance="a:9464"}'
        values: 3x100
      - series: 'walpost_held_keys{job="walpost-fine",instance="b:9464"}'
        values: 3x40 0x60
    alert_rule_test:
      - alertname: WalpostKeysHeld
        eval_time: 70m
        exp_alerts:
          - exp_labels: {job: walpost, severity: warning}
            exp_annotations:
              summary: "Events of 3 keys of walpost wait behind a dead letter"
              description: "They follow in order once it is published or ignored."
              command: walpost dead-letters list
              runbook: docs/operate/dead-letters.md#later-events-of-the-same-key
  - name: WalpostRestarting
    interval: 1m
    input_series:
      - series: 'walpost_restarts_total{job="walpost",instance="a:9464",reason="stream"}'
        values: 0+1x40
      - series: 'walpost_restarts_total{job="walpost-fine",instance="b:9464",reason="stream"}'
        values: 0x20 1x20
    alert_rule_test:
      - alertname: WalpostRestarting
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: walpost, reason: stream, severity: warning}
            exp_annotations:
              summary: "The stream of walpost failed 15 times within 15 minutes"
              description: "Nothing is lost, but events wait meanwhile, and the last ones may be published twice. The reason is in the log of walpost."
              command: walpost status
              runbook: docs/operate/incidents.md#the-server-answers-slowly-or-something-is-locked
  - name: WalpostAutoRecovered
    interval: 1m
    input_series:
      - series: 'walpost_auto_recoveries_total{job="walpost",instance="a:9464"}'
        values: 0x24 1x15
      - series: 'walpost_auto_recoveries_total{job="walpost-fine",instance="c:9464"}'
        values: 1x40
      - series: 'process_start_time_seconds{job="walpost-fine",instance="c:9464"}'
        values: 0x40
    alert_rule_test:
      - alertname: WalpostAutoRecovered
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: walpost, instance: "a:9464", severity: warning}
            exp_annotations:
              summary: "The slot of walpost was lost, and has been recovered automatically"
              description: "The missed events are published from the table, and some arrive twice. The log says whether the recovery gave anything up."
              command: walpost status
              runbook: docs/operate/failover.md#automatic-recovery

  - name: WalpostOldRowInDoubt
    interval: 1m
    input_series:
      - series: 'walpost_later_check_found_row{job="walpost",instance="a:9464",outbox="public.outbox"}'
        values: 123456789x40
    alert_rule_test:
      - alertname: WalpostOldRowInDoubt
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: walpost, outbox: public.outbox, severity: warning}
            exp_annotations:
              summary: "Row 123456789 of public.outbox may be unpublished"
              description: "It was updated around an automatic recovery, or inserted with an old number. The command asks what to publish."
              command: walpost recover
              runbook: docs/operate/failover.md#a-large-table

  - name: WalpostReceiptDoubt
    interval: 1m
    input_series:
      - series: 'walpost_receipt_doubts_total{job="walpost",instance="a:9464"}'
        values: 1x40
      - series: 'process_start_time_seconds{job="walpost",instance="a:9464"}'
        values: 0x24 1500x15
      - series: 'walpost_receipt_doubts_total{job="walpost",instance="b:9464"}'
        values: 0x24 1x15
      - series: 'walpost_receipt_doubts_total{job="walpost-fine",instance="c:9464"}'
        values: 1x40
      - series: 'process_start_time_seconds{job="walpost-fine",instance="c:9464"}'
        values: 0x40
    alert_rule_test:
      - alertname: WalpostReceiptDoubt
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: walpost, instance: "a:9464", severity: warning}
            exp_annotations:
              summary: "Events of walpost may arrive twice despite exactly-once delivery"
              description: "Nothing is lost, but a start could use no receipts. That is expected at the first start and with each backfill."
              command: walpost status
              runbook: docs/how-to/exactly-once.md#doubts
          - exp_labels: {job: walpost, instance: "b:9464", severity: warning}
            exp_annotations:
              summary: "Events of walpost may arrive twice despite exactly-once delivery"
              description: "Nothing is lost, but a start could use no receipts. That is expected at the first start and with each backfill."
              command: walpost status
              runbook: docs/how-to/exactly-once.md#doubts
  - name: WalpostLossyFailover
    interval: 1m
    input_series:
      # The alert outlasts a restart of the process, which resets the counter.
      - series: 'walpost_lossy_failovers_total{job="walpost",instance="a:9464"}'
        values: 0x9 1x9 0x20
      - series: 'walpost_lossy_failovers_total{job="walpost",instance="b:9464"}'
        values: 0x40
      - series: 'walpost_lossy_failovers_total{job="walpost-fine",instance="c:9464"}'
        values: 0x40
    alert_rule_test:
      - alertname: WalpostLossyFailover
        eval_time: 9m
        exp_alerts: []
      - alertname: WalpostLossyFailover
        eval_time: 40m
        exp_alerts:
          - exp_labels: {job: walpost, severity: warning}
            exp_annotations:
              summary: "A failover has undone published events of walpost"
              description: "The broker has events that the database lacks, and consumers may have applied them. The command names their keys."
              command: walpost audit
              runbook: docs/operate/find.md#events-that-a-failover-has-undone
  - name: WalpostSlow
    interval: 1m
    input_series:
      - series: 'walpost_publish_latency_seconds_bucket{job="walpost",instance="a:9464",le="5"}'
        values: 0x40
      - series: 'walpost_publish_latency_seconds_bucket{job="walpost",instance="a:9464",le="15"}'
        values: 0+60x40
      - series: 'walpost_publish_latency_seconds_bucket{job="walpost",instance="a:9464",le="+Inf"}'
        values: 0+60x40
      - series: 'walpost_publish_latency_seconds_bucket{job="walpost-fine",instance="b:9464",le="0.01"}'
        values: 0+60x40
      - series: 'walpost_publish_latency_seconds_bucket{job="walpost-fine",instance="b:9464",le="+Inf"}'
        values: 0+60x40
    alert_rule_test:
      - alertname: WalpostSlow
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: walpost, severity: warning}
            exp_annotations:
              summary: "One event of a hundred of walpost takes longer than 14.9s"
              description: "From the commit to the acknowledgement of Kafka. Events arrive, but late."
              command: walpost status
              runbook: docs/reference/performance.md#settings
  - name: WalpostCleanupStale
    interval: 1m
    input_series:
      - series: 'walpost_cleanup_last_success_timestamp_seconds{job="walpost",instance="a:9464",outbox="public.outbox"}'
        values: 0x3000
      - series: 'walpost_cleanup_last_success_timestamp_seconds{job="walpost-fine",instance="b:9464",outbox="public.outbox"}'
        values: 0+60x3000
    alert_rule_test:
      - alertname: WalpostCleanupStale
        eval_time: 1560m
        exp_alerts:
          - exp_labels: {job: walpost, instance: "a:9464", outbox: public.outbox, severity: warning}
            exp_annotations:
              summary: "Table public.outbox was last cleaned up 1d 2h 0m 0s ago"
              description: "Published rows stay, and the table grows."
              command: walpost cleanup --dry-run
              runbook: docs/operate/cleanup.md#when-no-rows-are-deleted
  - name: WalpostDelayedStuck
    interval: 1m
    input_series:
      - series: 'walpost_delayed_overdue_seconds{job="walpost",instance="a:9464",outbox="public.outbox"}'
        values: 0+60x20
      - series: 'walpost_delayed_failed_rows{job="walpost-refused",instance="a:9464",outbox="public.outbox"}'
        values: 1x20
      - series: 'walpost_delayed_overdue_seconds{job="walpost-fine",instance="a:9464",outbox="public.outbox"}'
        values: 1x20
      - series: 'walpost_delayed_failed_rows{job="walpost-fine",instance="a:9464",outbox="public.outbox"}'
        values: 0x20
    alert_rule_test:
      - alertname: WalpostDelayedStuck
        eval_time: 8m
        exp_alerts:
          - exp_labels: {job: walpost, outbox: public.outbox, severity: warning}
            exp_annotations:
              summary: "Delayed events of public.outbox are due, and do not reach the outbox"
              description: "They stay in their table, and follow after the repair. Other events are published."
              command: walpost status
              runbook: docs/how-to/delayed.md#when-events-are-held-up
          - exp_labels: {job: walpost-refused, outbox: public.outbox, severity: warning}
            exp_annotations:
              summary: "Delayed events of public.outbox are due, and do not reach the outbox"
              description: "They stay in their table, and follow after the repair. Other events are published."
              command: walpost status
              runbook: docs/how-to/delayed.md#when-events-are-held-up
  - name: WalpostMarkingStuck
    interval: 1m
    input_series:
      - series: 'walpost_marking_stray_rows{job="walpost",instance="a:9464",outbox="public.outbox"}'
        values: 1x20
      - series: 'walpost_marking_failing{job="walpost-refused",instance="a:9464",outbox="public.outbox"}'
        values: 1x20
      - series: 'walpost_marking_overdue_seconds{job="walpost-late",instance="a:9464",outbox="public.outbox"}'
        values: 901x20
      - series: 'walpost_marking_stray_rows{job="walpost-fine",instance="a:9464",outbox="public.outbox"}'
        values: 0x20
      - series: 'walpost_marking_failing{job="walpost-fine",instance="a:9464",outbox="public.outbox"}'
        values: 0x20
      - series: 'walpost_marking_overdue_seconds{job="walpost-fine",instance="a:9464",outbox="public.outbox"}'
        values: 30x20
    alert_rule_test:
      - alertname: WalpostMarkingStuck
        eval_time: 8m
        exp_alerts:
          - exp_labels: {job: walpost, outbox: public.outbox, severity: warning}
            exp_annotations:
              summary: "Rows of public.outbox stay unsent"
              description: "A stray is neither published nor marked. A row whose mark fails or is late has reached the broker."
              command: walpost status
              runbook: docs/how-to/relay.md#strays
          - exp_labels: {job: walpost-refused, outbox: public.outbox, severity: warning}
            exp_annotations:
              summary: "Rows of public.outbox stay unsent"
              description: "A stray is neither published nor marked. A row whose mark fails or is late has reached the broker."
              command: walpost status
              runbook: docs/how-to/relay.md#strays
          - exp_labels: {job: walpost-late, outbox: public.outbox, severity: warning}
            exp_annotations:
              summary: "Rows of public.outbox stay unsent"
              description: "A stray is neither published nor marked. A row whose mark fails or is late has reached the broker."
              command: walpost status
              runbook: docs/how-to/relay.md#strays
  - name: WalpostCatalogXminOld
    interval: 1m
    input_series:
      - series: 'walpost_slot_catalog_xmin_age{job="walpost",instance="a:9464"}'
        values: 600000000x20
      - series: 'walpost_slot_catalog_xmin_age{job="walpost-fine",instance="b:9464"}'
        values: 100000000x20
    alert_rule_test:
      - alertname: WalpostCatalogXminOld
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: walpost, severity: warning}
            exp_annotations:
              summary: "The slot of walpost keeps vacuum from the system catalogues for 600M transactions"
              description: "PostgreSQL stops accepting writes after about 2,000 million."
              command: walpost status
              runbook: docs/operate/incidents.md#the-slot-fills-up
  - name: WalpostConsumerNotReady
    interval: 1m
    input_series:
      - series: 'walpost_consumer_ready{job="walpost-consumers",instance="a:9464",consumer="inventory"}'
        values: 0x10
      - series: 'walpost_consumer_ready{job="walpost-consumers",instance="b:9464",consumer="inventory"}'
        values: 1x10
    alert_rule_test:
      - alertname: WalpostConsumerNotReady
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: walpost-consumers, consumer: inventory, severity: critical}
            exp_annotations:
              summary: "Consumer inventory is not ready in 1 of its processes"
              description: "Events of some or all partitions are not applied. The command says why, in the line of this consumer."
              command: walpost status
              runbook: docs/consume/consume.md#monitoring
  - name: WalpostConsumerBehind
    interval: 1m
    input_series:
      - series: 'walpost_consumer_oldest_unapplied_seconds{job="walpost-consumers",instance="a:9464",consumer="inventory"}'
        values: 600x20
      - series: 'walpost_consumer_oldest_unapplied_seconds{job="walpost-consumers",instance="a:9464",consumer="fine"}'
        values: 200x20
    alert_rule_test:
      - alertname: WalpostConsumerBehind
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: walpost-consumers, consumer: inventory, severity: warning}
            exp_annotations:
              summary: "Consumer inventory is 10m 0s behind"
              description: "Its oldest unapplied event has waited for at least that long. Its handler is too slow, limits its rate, or works off a backlog."
              command: walpost status
              runbook: docs/consume/consume.md#monitoring
  - name: WalpostConsumerDeadLetters
    interval: 1m
    input_series:
      - series: 'walpost_consumer_dead_letters{job="walpost-consumers",instance="a:9464",consumer="inventory",status="dead"}'
        values: 2x10
      - series: 'walpost_consumer_dead_letters{job="walpost-consumers",instance="b:9464",consumer="inventory",status="dead"}'
        values: 2x10
      - series: 'walpost_consumer_dead_letters{job="walpost-consumers",instance="a:9464",consumer="fine",status="pending"}'
        values: 2x10
    alert_rule_test:
      - alertname: WalpostConsumerDeadLetters
        eval_time: 1m
        exp_alerts:
          - exp_labels: {job: walpost-consumers, consumer: inventory, severity: warning}
            exp_annotations:
              summary: "2 events of consumer inventory wait for an operator"
              description: "They are not applied until they are replayed, and later events of their keys wait behind them."
              command: walpost dead-letters --consumer inventory list --status dead
              runbook: docs/consume/consume.md#when-an-event-fails
  - name: WalpostConsumerDeadLettersGrow
    interval: 1m
    input_series:
      - series: 'walpost_consumer_events_total{job="walpost-consumers",instance="a:9464",consumer="inventory",result="dead_letter"}'
        values: 0+2x40
      - series: 'walpost_consumer_events_total{job="walpost-consumers",instance="a:9464",consumer="fine",result="applied"}'
        values: 0+2x40
    alert_rule_test:
      - alertname: WalpostConsumerDeadLettersGrow
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: walpost-consumers, consumer: inventory, severity: warning}
            exp_annotations:
              summary: "30 events of consumer inventory failed within 15 minutes"
              description: "So many have a common cause: a change of the handler, or of the events."
              command: walpost dead-letters --consumer inventory list --since 15m
              runbook: docs/consume/consume.md#when-an-event-fails
  - name: WalpostConsumerDeadLetterOld
    interval: 1m
    input_series:
      - series: 'walpost_consumer_oldest_dead_letter_seconds{job="walpost",instance="a:9464",consumer="stock"}'
        values: 0+60x80
      - series: 'walpost_consumer_oldest_dead_letter_seconds{job="walpost",instance="b:9464",consumer="stock"}'
        values: 0+60x80
      - series: 'walpost_consumer_oldest_dead_letter_seconds{job="walpost",instance="a:9464",consumer="fine"}'
        values: 0+60x8 0x30
    alert_rule_test:
      - alertname: WalpostConsumerDeadLetterOld
        eval_time: 10m
        exp_alerts: []
      - alertname: WalpostConsumerDeadLetterOld
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: walpost, consumer: stock, severity: warning}
            exp_annotations:
              summary: "A dead letter of consumer stock has been open for 11m 0s"
              description: "Its event is not applied. Its next retry may be hours away, or it may have none."
              command: walpost dead-letters --consumer stock list
              runbook: docs/consume/consume.md#when-an-event-fails
  - name: WalpostConsumerKeysHeld
    interval: 1m
    input_series:
      - series: 'walpost_consumer_dead_letters{job="walpost-consumers",instance="a:9464",consumer="order mails",status="held"}'
        values: 7x70
      - series: 'walpost_consumer_dead_letters{job="walpost-consumers",instance="a:9464",consumer="fine",status="held"}'
        values: 7x30 0x40
    alert_rule_test:
      - alertname: WalpostConsumerKeysHeld
        eval_time: 61m
        exp_alerts:
          - exp_labels: {job: walpost-consumers, consumer: order mails, severity: warning}
            exp_annotations:
              summary: "7 events of consumer order mails wait behind dead letters of their keys"
              description: "They follow in order once those are applied or ignored, or a missing version arrives. More than dead_letters.max_held_rows stop the consumer."
              command: 'walpost dead-letters --consumer order\ mails list'
              runbook: docs/consume/consume.md#when-an-event-fails
  - name: WalpostSlotUnwatched
    interval: 1m
    input_series:
      - series: 'pg_replication_slots_slot_is_active{job="postgres",slot_name="walpost",slot_type="logical"}'
        values: 0x10
      - series: 'pg_replication_slots_slot_is_active{job="postgres",slot_name="walpost_billing",slot_type="logical"}'
        values: 1x10
      - series: 'pg_replication_slots_slot_is_active{job="postgres",instance="standby",slot_name="walpost_billing",slot_type="logical"}'
        values: 0x10
      - series: 'pg_replication_slots_slot_is_active{job="postgres",cluster="other",slot_name="walpost",slot_type="logical"}'
        values: 1x10
      - series: 'pg_replication_slots_slot_is_active{job="postgres",slot_name="other",slot_type="logical"}'
        values: 0x10
    alert_rule_test:
      - alertname: WalpostSlotUnwatched
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: postgres, slot_name: walpost, severity: critical}
            exp_annotations:
              summary: "Nothing reads slot walpost, or it is about to be lost"
              description: "PostgreSQL keeps WAL for it. A publisher reads it once it has published the requested rows of its table. If none runs, start one; if none will, remove the slot with walpost uninstall."
              command: walpost status
              runbook: docs/operate/incidents.md#the-slot-fills-up
