# Alerts for walpost. The table in docs/reference/metrics.md#alerts is generated from each rule's meaning, command and runbook.
#
# Scrape all processes of a slot, standbys included, as one job whose name begins with "walpost". Slots are jobs of their own.
# Jobs of one name in two namespaces are kept apart. Targets need no label `namespace`.
#
# One trouble fires one alert. A rule that reports an effect yields to the alert that names the cause, by reading ALERTS: so it
# is silent only while that alert fires. Prometheus evaluates a group from the top, so a cause comes before its effects.
#
# An alert outlasts an unrelated outage. A process reports no figure that it does not know, so without PostgreSQL or during its own
# restart many are absent. A rule whose alert fires then reads the last value instead, with `last_over_time`. If a figure is also
# absent while all is well, `unless` names a metric whose presence tells the two cases apart. `keep_firing_for` is for the figures
# that are present again before they are right, and for those that only a restart of walpost hides. It needs Prometheus 2.42.
groups:
  - name: walpost
    rules:
      # If all of several processes are down, one alert without an instance stands for them. The two minutes are in the
      # expression, because each change between the two forms would start `for` again. The shorter window joins deaths that
      # are seconds apart.
      - alert: WalpostDown
        # Meaning: A process hasn't answered for two minutes. If all of a job's several processes are down, one alert without label `instance` stands for them.
        expr: |
          (
            max by (job, namespace) (max_over_time(up{job=~"walpost.*"}[90s])) == 0
            and max by (job, namespace) (up{job=~"walpost.*"}) == 0
            and count by (job, namespace) (up{job=~"walpost.*"}) > 1
            and on (job, namespace) up{job=~"walpost.*"} offset 2m == 0
          ) or on (job, namespace) (
            up{job=~"walpost.*"} == 0 and up{job=~"walpost.*"} offset 2m == 0
            unless max_over_time(up{job=~"walpost.*"}[2m]) == 1
          )
        labels: {severity: critical}
        annotations:
          summary: "{{ if $labels.instance }}walpost at {{ $labels.instance }} does not answer{{ else }}No process of {{ $labels.job }} answers{{ end }}"
          description: "While no publisher of a slot runs, no event reaches Kafka, and PostgreSQL keeps WAL. While no process of a consumer runs, its events are not applied."
          command: walpost status
          runbook: docs/operate/operations.md#start-and-stop

      - alert: WalpostAbsent
        # Meaning: A job has lost all the targets that it had within the last day, or there is no walpost target at all.
        expr: (group by (job, namespace) (max_over_time(up{job=~"walpost.*"}[1d])) unless group by (job, namespace) (up{job=~"walpost.*"})) or on () absent(up{job=~"walpost.*"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus has no target of {{ or $labels.job \"walpost\" }}"
          description: "Service discovery lists none of its processes, so no other alert can fire for it. A job that was removed on purpose is forgotten after a day."
          command: walpost status
          runbook: docs/operate/operations.md#start-and-stop

      - alert: WalpostSlotLost
        # Meaning: PostgreSQL is about to drop the slot's WAL, or has dropped it.
        expr: |
          max by (job, namespace, status) (
            walpost_slot_wal_status{status=~"unreserved|lost"}
            or last_over_time(walpost_slot_wal_status{status=~"unreserved|lost"}[1h]) and on (job, namespace, status) ALERTS{alertstate="firing",alertname="WalpostSlotLost"}
            unless on (job, namespace) walpost_slot_info
          ) == 1
        labels: {severity: critical}
        annotations:
          summary: "The slot of {{ $labels.job }} is {{ $labels.status }}"
          description: "unreserved: the next checkpoint of PostgreSQL removes WAL that the slot needs, unless the publisher catches up before. lost: it is gone, and events have to be published again from the table."
          command: walpost recover --dry-run
          runbook: docs/operate/incidents.md#the-slot-is-lost

      # The reason is no label, because each change of it would start `for` again. A stream that keeps failing has a publisher
      # for moments, so the alert goes on until a process is ready, or WalpostNotReady has had the time to take over.
      - alert: WalpostNoPublisher
        # Meaning: Processes are running, but none is publishing. It ends when one is ready, or when `WalpostNotReady` takes over. The summary has the reason.
        expr: |
          (
            sum by (job, namespace) (
              walpost_role{role="publisher"}
              or on (job, namespace) last_over_time(walpost_role{role="publisher"}[5m]) and on (job, namespace) ALERTS{alertstate="firing",alertname="WalpostNoPublisher"}
            ) == 0
            or max by (job, namespace) (min_over_time(walpost_role{role="publisher"}[7m30s])) == 0
            and max by (job, namespace) (walpost_ready) == 0
            and on (job, namespace) ALERTS{alertstate="firing",alertname="WalpostNoPublisher"}
          )
          unless on (job, namespace) ALERTS{alertstate="firing",alertname="WalpostSlotLost",status="lost"}
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: >-
            No process of {{ $labels.job }} publishes
            {{- range $i, $it := printf `group by (reason) (walpost_not_ready{job=%q,namespace=%q,reason!="standby"} == 1)` $labels.job $labels.namespace | query | sortByLabel "reason" }}
            {{- if $i }};{{ else }}:{{ end }}{{ $reason := $it.Labels.reason }}
            {{- if eq $reason "postgres" }} PostgreSQL cannot be reached or queried
            {{- else if eq $reason "kafka" }} Kafka is unavailable
            {{- else if eq $reason "rabbitmq" }} RabbitMQ is unavailable
            {{- else if eq $reason "undecodable" }} PostgreSQL cannot decode a transaction
            {{- else if eq $reason "paused" }} the publisher has paused, and needs an operator
            {{- else if eq $reason "two_primaries" }} two PostgreSQL servers are primaries
            {{- else if eq $reason "stream" }} the replication stream fails
            {{- else if eq $reason "backfill" }} a backfill stands still
            {{- else }} {{ $reason }}{{ end }}{{ end }}
          description: "Processes run, but none reads the slot: no event reaches Kafka, and PostgreSQL keeps WAL."
          command: walpost status
          runbook: docs/operate/operations.md#when-the-publisher-pauses

      - alert: WalpostBackfill
        # Meaning: New events have waited for a backfill for five minutes. Silence `WalpostSlotUnwatched` before a planned backfill.
        expr: |
          max by (job, namespace) (
            walpost_backfill_rows_sent
            or last_over_time(walpost_backfill_rows_sent[1h]) and on (job, namespace) ALERTS{alertstate="firing",alertname="WalpostBackfill"}
            unless on (job, namespace) walpost_slot_info
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "New events of {{ $labels.job }} wait for a backfill, which has published {{ $value | humanize }} rows"
          description: "They follow when it has ended, and PostgreSQL keeps WAL until then. The command shows how many rows are left."
          command: walpost status
          runbook: docs/operate/recovery.md#during-a-backfill

      # WalpostBackfill covers a backfill that advances, and WalpostTopicWaiting a topic beside others that flow.
      - alert: WalpostNotReady
        # Meaning: No process is ready, so events wait. The summary has the reason, such as Kafka or a backfill that stands still.
        expr: |
          max by (job, namespace) (
            walpost_ready
            or on (job, namespace) last_over_time(walpost_ready[5m]) and on (job, namespace) ALERTS{alertstate="firing",alertname="WalpostNotReady"}
          ) == 0
          unless on (job, namespace) ALERTS{alertstate="firing",alertname="WalpostSlotLost",status="lost"}
          unless on (job, namespace) (
            ALERTS{alertstate="firing",alertname="WalpostNoPublisher"}
            and on (job, namespace) max by (job, namespace) (min_over_time(walpost_role{role="publisher"}[2m])) == 0
          )
          unless on (job, namespace) (
            walpost_backfill_rows_sent and changes(walpost_backfill_rows_sent[5m]) > 0
            unless on (job, namespace) walpost_not_ready{reason=~"kafka|rabbitmq|dead_letter_store|two_primaries"} == 1
          )
          unless on (job, namespace) min_over_time(walpost_not_ready{reason="backfill_search"}[4m]) == 1
          unless on (job, namespace) (
            walpost_not_ready{reason="topic"} == 1
            and on (job, namespace) (rate(walpost_events_published_total[5m]) > 0 unless on (job, namespace, topic) walpost_waiting_rows > 0)
          )
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: >-
            No process of {{ $labels.job }} is ready
            {{- range $i, $it := printf `group by (reason) (walpost_not_ready{job=%q,namespace=%q,reason!="standby"} == 1)` $labels.job $labels.namespace | query | sortByLabel "reason" }}
            {{- if $i }};{{ else }}:{{ end }}{{ $reason := $it.Labels.reason }}
            {{- if eq $reason "postgres" }} PostgreSQL cannot be reached or queried
            {{- else if eq $reason "kafka" }} Kafka is unavailable
            {{- else if eq $reason "rabbitmq" }} RabbitMQ is unavailable
            {{- else if eq $reason "undecodable" }} PostgreSQL cannot decode a transaction
            {{- else if eq $reason "dead_letter_store" }} dead letters cannot be written
            {{- else if eq $reason "two_primaries" }} two PostgreSQL servers are primaries
            {{- else if eq $reason "stream" }} the replication stream fails
            {{- else if eq $reason "backfill" }} a backfill stands still
            {{- else if eq $reason "topic" }} a topic accepts no records, and nothing else is published
            {{- else if eq $reason "stalled" }} the broker does not acknowledge the oldest event, or PostgreSQL does not send it
            {{- else }} {{ $reason }}{{ end }}{{ end }}
          description: "Events wait, some or all of them. The first line of the command says why."
          command: walpost status
          runbook: docs/operate/operations.md#check-the-status

      - alert: WalpostSlotNearLimit
        # Meaning: The slot will be lost within an hour, by its WAL or its idle time.
        expr: |
          min by (job, namespace) (
            walpost_slot_limit_seconds
            or last_over_time(walpost_slot_limit_seconds[1h]) and on (job, namespace) ALERTS{alertstate="firing",alertname="WalpostSlotNearLimit"}
            unless on (job, namespace) walpost_slot_info
          ) < 3600
        for: 2m
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "The slot of {{ $labels.job }} is lost in {{ $value | humanizeDuration }}"
          description: "Its WAL reaches max_slot_wal_keep_size at the present rate, or nothing reads it and it reaches idle_replication_slot_timeout. The command names the cause."
          command: walpost status
          runbook: docs/operate/incidents.md#the-slot-fills-up

      - alert: WalpostSlotFilling
        # Meaning: The slot will be lost within four hours.
        expr: |
          min by (job, namespace) (
            walpost_slot_limit_seconds
            or last_over_time(walpost_slot_limit_seconds[1h]) and on (job, namespace) ALERTS{alertstate="firing",alertname="WalpostSlotFilling"}
            unless on (job, namespace) walpost_slot_info
          ) < 14400
          unless on (job, namespace) ALERTS{alertstate="firing",alertname="WalpostSlotNearLimit"}
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The slot of {{ $labels.job }} is lost in {{ $value | humanizeDuration }}"
          description: "Its WAL reaches max_slot_wal_keep_size at the present rate, or nothing reads it and it reaches idle_replication_slot_timeout. The command names the cause."
          command: walpost status
          runbook: docs/operate/incidents.md#the-slot-fills-up

      - alert: WalpostSlotUnlimited
        # Meaning: More than 10 GB of WAL is kept for the slot, and no limit protects the disk.
        expr: |
          max by (job, namespace) (
            walpost_slot_retained_wal_bytes unless on (job, namespace, instance) walpost_slot_limit_bytes
            or last_over_time(walpost_slot_retained_wal_bytes[1h]) and on (job, namespace) ALERTS{alertstate="firing",alertname="WalpostSlotUnlimited"}
            unless on (job, namespace) walpost_slot_info
          ) > 10e9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "PostgreSQL keeps {{ $value | humanize1024 }}B of WAL for the slot of {{ $labels.job }}, without a limit"
          description: "This goes on until the disk of the database is full."
          command: walpost check
          runbook: docs/operate/incidents.md#the-slot-fills-up

      # A standby that cannot see the slot does not learn that an event was published, so its age does not count.
      - alert: WalpostStalled
        # Meaning: An event has waited for more than five minutes.
        expr: |
          max by (job, namespace) (
            walpost_oldest_unpublished_seconds
            unless on (job, namespace, instance) (walpost_role{role="publisher"} == 0 unless on (job, namespace, instance) walpost_slot_info)
          ) > 300
          unless on (job, namespace) ALERTS{alertstate="firing",alertname="WalpostSlotLost",status="lost"}
          unless on (job, namespace) ALERTS{alertstate="firing",alertname=~"WalpostNoPublisher|WalpostNotReady"}
          unless on (job, namespace) ALERTS{alertname="WalpostBackfill"}
        for: 2m
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "An event of {{ $labels.job }} has waited for {{ $value | humanizeDuration }}"
          description: "Consumers miss it and what comes after it. The command says what it waits for."
          command: walpost status
          runbook: docs/operate/incidents.md#nothing-is-published

      - alert: WalpostSlotStuck
        # Meaning: The slot has not advanced for ten minutes although the WAL has, and no backfill runs.
        expr: |
          max by (job, namespace) (walpost_slot_confirmed_lsn_bytes) == max by (job, namespace) (walpost_slot_confirmed_lsn_bytes offset 5m)
          and max by (job, namespace) (walpost_slot_confirmed_lag_bytes) > max by (job, namespace) (walpost_slot_confirmed_lag_bytes offset 5m)
          unless on (job, namespace) walpost_backfill_rows_sent
          unless on (job, namespace) ALERTS{alertstate="firing",alertname="WalpostSlotLost",status="lost"}
          unless on (job, namespace) ALERTS{alertstate="firing",alertname=~"WalpostNoPublisher|WalpostNotReady|WalpostStalled"}
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The slot of {{ $labels.job }} does not advance although the WAL does"
          description: "PostgreSQL keeps all new WAL for it, even if events are published. The command says what holds the slot."
          command: walpost status
          runbook: docs/operate/incidents.md#the-slot-fills-up

      - alert: WalpostTopicWaiting
        # Meaning: A topic is missing, or may not be written to.
        expr: |
          max by (job, namespace, topic) (
            walpost_waiting_rows
            or last_over_time(walpost_waiting_rows[1h]) and on (job, namespace, topic) ALERTS{alertstate="firing",alertname="WalpostTopicWaiting"}
            unless on (job, namespace) walpost_dead_letters
          ) > 0
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} events wait for topic {{ $labels.topic }}"
          description: "The topic is missing or may not be written to. Its events become dead letters, which are published once it accepts records. The command prints what creates it or grants the right."
          command: walpost check
          runbook: docs/operate/incidents.md#kafka-doesnt-accept-events

      - alert: WalpostDeadLetters
        # Meaning: An event failed at its last retry. With `retry_after = []`, rely on `WalpostDeadLetterOld`.
        expr: |
          max by (job, namespace, status) (
            walpost_dead_letters{status="dead"}
            or on (job, namespace) last_over_time(walpost_dead_letters{status="dead"}[1h]) and on (job, namespace) ALERTS{alertstate="firing",alertname="WalpostDeadLetters"}
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} events of {{ $labels.job }} failed at their last retry"
          description: "They are not published until an operator replays or ignores them, and later events of their keys wait behind them."
          command: walpost dead-letters list --status dead
          runbook: docs/operate/dead-letters.md#repair-then-publish

      - alert: WalpostDeadLettersGrow
        # Meaning: Many events fail.
        expr: |
          delta(walpost_dead_letters{status="pending"}[15m]) > 10
          unless on (job, namespace) (
            ALERTS{alertstate="firing",alertname="WalpostTopicWaiting"}
            and on (job, namespace) max by (job, namespace) (walpost_refused_dead_letters or on (job, namespace) last_over_time(walpost_refused_dead_letters[15m])) == 0
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} more events of {{ $labels.job }} failed within 15 minutes"
          description: "They are retried unless dead_letters.retry_after is empty. So many have a common cause: a topic, a limit, a change of the application."
          command: walpost dead-letters list --since 15m
          runbook: docs/operate/dead-letters.md#repair-then-publish

      - alert: WalpostDeadLetterOld
        # Meaning: A dead letter has been open for ten minutes, whatever its status.
        expr: |
          max by (job, namespace) (
            walpost_oldest_dead_letter_seconds
            or on (job, namespace) last_over_time(walpost_oldest_dead_letter_seconds[1h]) and on (job, namespace) ALERTS{alertstate="firing",alertname="WalpostDeadLetterOld"}
          ) > 300
          unless on (job, namespace) (ALERTS{alertstate="firing",alertname="WalpostTopicWaiting"} and on (job, namespace) walpost_refused_dead_letters == 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A dead letter of {{ $labels.job }} has been open for {{ $value | humanizeDuration }}"
          description: "Its event is not published. Its next retry may be hours away, or it may have none."
          command: walpost dead-letters list
          runbook: docs/operate/dead-letters.md#repair-then-publish

      - alert: WalpostKeysHeld
        # Meaning: Events have waited behind a dead letter for an hour.
        expr: |
          max by (job, namespace) (
            walpost_held_keys
            or on (job, namespace) last_over_time(walpost_held_keys[1h]) and on (job, namespace) ALERTS{alertstate="firing",alertname="WalpostKeysHeld"}
          ) > 0
        for: 1h
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Events of {{ $value }} keys of {{ $labels.job }} wait behind a dead letter"
          description: "They follow in order once it is published or ignored."
          command: walpost dead-letters list
          runbook: docs/operate/dead-letters.md#later-events-of-the-same-key

      # The counter also counts each refused connection. An outage of up to two minutes leaves the short window before `for`
      # has passed, and outages that are five minutes apart never leave it.
      - alert: WalpostRestarting
        # Meaning: The stream or the producer keeps failing.
        expr: |
          max by (job, namespace, reason) (increase(walpost_restarts_total[15m]) > 5 and increase(walpost_restarts_total[6m]) > 0)
          unless on (job, namespace) ALERTS{alertstate="firing",alertname="WalpostSlotLost",status="lost"}
          unless on (job, namespace) ALERTS{alertstate="firing",alertname=~"WalpostNoPublisher|WalpostNotReady"}
        for: 8m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.reason }} of {{ $labels.job }} failed {{ $value | humanize }} times within 15 minutes"
          description: "Nothing is lost, but events wait meanwhile, and the last ones may be published twice. The reason is in the log of walpost."
          command: walpost status
          runbook: docs/operate/incidents.md#the-server-answers-slowly-or-something-is-locked

      # A recovery at the start of a process can come before its first sample, so it is no increase.
      - alert: WalpostAutoRecovered
        # Meaning: The slot was lost, and the publisher has recovered by itself.
        expr: increase(walpost_auto_recoveries_total[15m]) > 0 or walpost_auto_recoveries_total > 0 and time() - process_start_time_seconds < 900
        labels: {severity: warning}
        annotations:
          summary: "The slot of {{ $labels.job }} was lost, and has been recovered automatically"
          description: "The missed events are published from the table, and some arrive twice. The log says whether the recovery gave anything up."
          command: walpost status
          runbook: docs/operate/failover.md#automatic-recovery

      # Publishing goes on, and clean-up keeps the row, so the answer can wait for the morning.
      - alert: WalpostOldRowInDoubt
        # Meaning: An automatic recovery may have left an old row unpublished, and clean-up waits for your answer.
        expr: max by (job, namespace, outbox) (walpost_later_check_found_row)
        labels: {severity: warning}
        annotations:
          summary: 'Row {{ printf "%.0f" $value }} of {{ $labels.outbox }} may be unpublished'
          description: "It was updated around an automatic recovery, or inserted with an old number. The command asks what to publish."
          command: walpost recover
          runbook: docs/operate/failover.md#a-large-table

      # A doubt at the start of a process comes before its first sample, so it is no increase.
      - alert: WalpostReceiptDoubt
        # Meaning: Events may arrive twice despite exactly-once delivery.
        expr: increase(walpost_receipt_doubts_total[15m]) > 0 or walpost_receipt_doubts_total > 0 and time() - process_start_time_seconds < 900
        labels: {severity: warning}
        annotations:
          summary: "Events of {{ $labels.job }} may arrive twice despite exactly-once delivery"
          description: "Nothing is lost, but a start could use no receipts. That is expected at the first start and with each backfill."
          command: walpost status
          runbook: docs/how-to/exactly-once.md#doubts

      # Publishing goes on, and the repair can wait for the morning. So this does not page, and lasts for half a day.
      - alert: WalpostLossyFailover
        # Meaning: A failover within the last twelve hours has lost transactions whose events were already published.
        expr: max by (job, namespace) (increase(walpost_lossy_failovers_total[12h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "A failover has undone published events of {{ $labels.job }}"
          description: "The broker has events that the database lacks, and consumers may have applied them. The command names their keys."
          command: walpost audit
          runbook: docs/operate/find.md#events-that-a-failover-has-undone

      - alert: WalpostSlow
        # Meaning: More than 1 % of events take longer than five seconds.
        expr: |
          histogram_quantile(0.99, sum by (job, namespace, le) (rate(walpost_publish_latency_seconds_bucket[5m]))) > 5
          unless on (job, namespace) ALERTS{alertstate="firing",alertname=~"WalpostNotReady|WalpostBackfill|WalpostStalled"}
        for: 10m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "One event of a hundred of {{ $labels.job }} takes longer than {{ $value | humanizeDuration }}"
          description: "From the commit to the acknowledgement of Kafka. Events arrive, but late."
          command: walpost status
          runbook: docs/reference/performance.md#settings

      - alert: WalpostCleanupStale
        # Meaning: Published rows are not removed from the table.
        expr: time() - walpost_cleanup_last_success_timestamp_seconds > 86400
        for: 1h
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Table {{ $labels.outbox }} was last cleaned up {{ $value | humanizeDuration }} ago"
          description: "Published rows stay, and the table grows."
          command: walpost cleanup --dry-run
          runbook: docs/operate/cleanup.md#when-no-rows-are-deleted

      - alert: WalpostDelayedStuck
        # Meaning: Delayed events are overdue, or the outbox refuses some.
        expr: |
          max by (job, namespace, outbox) (
            walpost_delayed_overdue_seconds
            or on (job, namespace, outbox) last_over_time(walpost_delayed_overdue_seconds[1h]) and on (job, namespace, outbox) ALERTS{alertstate="firing",alertname="WalpostDelayedStuck"}
          ) > 60 or max by (job, namespace, outbox) (
            walpost_delayed_failed_rows
            or on (job, namespace, outbox) last_over_time(walpost_delayed_failed_rows[1h]) and on (job, namespace, outbox) ALERTS{alertstate="firing",alertname="WalpostDelayedStuck"}
          ) > 0
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Delayed events of {{ $labels.outbox }} are due, and do not reach the outbox"
          description: "They stay in their table, and follow after the repair. Other events are published."
          command: walpost status
          runbook: docs/how-to/delayed.md#when-events-are-held-up

      - alert: WalpostMarkingStuck
        # Meaning: Rows stay unsent: they are strays, their marks fail, or marking is 15 minutes behind.
        expr: |
          max by (job, namespace, outbox) (
            walpost_marking_stray_rows
            or on (job, namespace, outbox) last_over_time(walpost_marking_stray_rows[1h]) and on (job, namespace, outbox) ALERTS{alertstate="firing",alertname="WalpostMarkingStuck"}
          ) > 0 or max by (job, namespace, outbox) (
            walpost_marking_failing
            or on (job, namespace, outbox) last_over_time(walpost_marking_failing[1h]) and on (job, namespace, outbox) ALERTS{alertstate="firing",alertname="WalpostMarkingStuck"}
          ) > 0 or max by (job, namespace, outbox) (
            walpost_marking_overdue_seconds
            or on (job, namespace, outbox) last_over_time(walpost_marking_overdue_seconds[1h]) and on (job, namespace, outbox) ALERTS{alertstate="firing",alertname="WalpostMarkingStuck"}
          ) > 900
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Rows of {{ $labels.outbox }} stay unsent"
          description: "A stray is neither published nor marked. A row whose mark fails or is late has reached the broker."
          command: walpost status
          runbook: docs/how-to/relay.md#strays

      - alert: WalpostCatalogXminOld
        # Meaning: The slot holds back vacuum of the system catalogues.
        expr: |
          max by (job, namespace) (
            walpost_slot_catalog_xmin_age
            or last_over_time(walpost_slot_catalog_xmin_age[1h]) and on (job, namespace) ALERTS{alertstate="firing",alertname="WalpostCatalogXminOld"}
            unless on (job, namespace) walpost_slot_info
          ) > 500e6
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The slot of {{ $labels.job }} keeps vacuum from the system catalogues for {{ $value | humanize }} transactions"
          description: "PostgreSQL stops accepting writes after about 2,000 million."
          command: walpost status
          runbook: docs/operate/incidents.md#the-slot-fills-up

  # Of `walpost consume`. WalpostDown and WalpostAbsent watch its processes too. Commands escape a consumer's name for the shell.
  - name: walpost-consumers
    rules:
      # The five minutes are in the expression, because `for` would add up the processes of a rolling restart. Once the alert
      # fires, any process that is not ready keeps it firing, so that replacing the processes does not page a second time.
      - alert: WalpostConsumerNotReady
        # Meaning: A process of a consumer has not been ready for five minutes, so the events of some or all partitions wait. It ends three minutes after all processes of the consumer are ready.
        expr: |
          count by (job, namespace, consumer) (walpost_consumer_ready == 0)
          and on (job, namespace, consumer) (
            walpost_consumer_ready == 0 and walpost_consumer_ready offset 5m == 0
            unless max_over_time(walpost_consumer_ready[5m]) == 1
            or ALERTS{alertstate="firing",alertname="WalpostConsumerNotReady"}
          )
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "Consumer {{ $labels.consumer }} is not ready in {{ $value }} of its processes"
          description: "Events of some or all partitions are not applied. The command says why, in the line of this consumer."
          command: walpost status
          runbook: docs/consume/consume.md#monitoring

      # A process counts the wait from when it gets a partition. The lower limit keeps the alert firing through a restart.
      # The last part finds a consumer that keeps restarting: five minutes ago it had more records waiting than it has processed since.
      - alert: WalpostConsumerBehind
        # Meaning: An event has waited at a consumer for more than five minutes. It ends three minutes after the wait has fallen below one minute.
        expr: |
          max by (job, namespace, consumer) (
            walpost_consumer_oldest_unapplied_seconds > 300
            or walpost_consumer_oldest_unapplied_seconds >= 60 and on (job, namespace, consumer) ALERTS{alertstate="firing",alertname="WalpostConsumerBehind"}
            or 300 + 0 * (
              sum by (job, namespace, consumer) (max by (job, namespace, consumer, partition) (max_over_time(walpost_consumer_lag_records[2m] offset 5m)))
              > 1000 + sum by (job, namespace, consumer) (increase(walpost_consumer_events_total[7m]))
            )
          )
          unless on (job, namespace, consumer) ALERTS{alertstate="firing",alertname="WalpostConsumerNotReady"}
        for: 10m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Consumer {{ $labels.consumer }} is {{ $value | humanizeDuration }} behind"
          description: "Its oldest unapplied event has waited for at least that long. Its handler is too slow, limits its rate, or works off a backlog."
          command: walpost status
          runbook: docs/consume/consume.md#monitoring

      - alert: WalpostConsumerDeadLetters
        # Meaning: An event has no retry left.
        expr: |
          max by (job, namespace, consumer) (
            walpost_consumer_dead_letters{status="dead"}
            or on (job, namespace, consumer) last_over_time(walpost_consumer_dead_letters{status="dead"}[1h]) and on (job, namespace, consumer) ALERTS{alertstate="firing",alertname="WalpostConsumerDeadLetters"}
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} events of consumer {{ $labels.consumer }} wait for an operator"
          description: "They are not applied until they are replayed, and later events of their keys wait behind them."
          command: walpost dead-letters --consumer {{ $labels.consumer | reReplaceAll `[^\w.-]` `\$0` }} list --status dead
          runbook: docs/consume/consume.md#when-an-event-fails

      - alert: WalpostConsumerDeadLettersGrow
        # Meaning: Many events fail at a consumer.
        expr: sum by (job, namespace, consumer) (increase(walpost_consumer_events_total{result="dead_letter"}[15m])) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} events of consumer {{ $labels.consumer }} failed within 15 minutes"
          description: "So many have a common cause: a change of the handler, or of the events."
          command: walpost dead-letters --consumer {{ $labels.consumer | reReplaceAll `[^\w.-]` `\$0` }} list --since 15m
          runbook: docs/consume/consume.md#when-an-event-fails

      - alert: WalpostConsumerDeadLetterOld
        # Meaning: A consumer's dead letter has been open for ten minutes.
        expr: |
          max by (job, namespace, consumer) (
            walpost_consumer_oldest_dead_letter_seconds
            or on (job, namespace, consumer) last_over_time(walpost_consumer_oldest_dead_letter_seconds[1h]) and on (job, namespace, consumer) ALERTS{alertstate="firing",alertname="WalpostConsumerDeadLetterOld"}
          ) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A dead letter of consumer {{ $labels.consumer }} has been open for {{ $value | humanizeDuration }}"
          description: "Its event is not applied. Its next retry may be hours away, or it may have none."
          command: walpost dead-letters --consumer {{ $labels.consumer | reReplaceAll `[^\w.-]` `\$0` }} list
          runbook: docs/consume/consume.md#when-an-event-fails

      - alert: WalpostConsumerKeysHeld
        # Meaning: A consumer's events were held for an hour.
        expr: |
          max by (job, namespace, consumer) (
            walpost_consumer_dead_letters{status="held"}
            or on (job, namespace, consumer) last_over_time(walpost_consumer_dead_letters{status="held"}[1h]) and on (job, namespace, consumer) ALERTS{alertstate="firing",alertname="WalpostConsumerKeysHeld"}
          ) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} events of consumer {{ $labels.consumer }} wait behind dead letters of their keys"
          description: "They follow in order once those are applied or ignored, or a missing version arrives. More than dead_letters.max_held_rows stop the consumer."
          command: walpost dead-letters --consumer {{ $labels.consumer | reReplaceAll `[^\w.-]` `\$0` }} list
          runbook: docs/consume/consume.md#when-an-event-fails

  # From outside, for the day on which no walpost runs. Needs postgres_exporter 0.20 or newer, which renamed these metrics, and slots whose
  # names begin with "walpost". A standby's copy of a failover slot is never active, so a slot counts as read if any server of its cluster
  # says so. If one job has several clusters, give their targets a label `cluster`.
  - name: walpost-postgres-exporter
    rules:
      - alert: WalpostSlotUnwatched
        # Meaning: Nothing reads the slot on any server of its cluster, or the slot is about to be lost. This alert uses the metrics of postgres_exporter. If one scrape job covers several clusters, give their targets a label `cluster`.
        expr: max by (job, cluster, slot_name) (pg_replication_slots_slot_is_active{slot_name=~"walpost.*"}) == 0 or max by (job, cluster, slot_name) (pg_replication_slots_wal_status{slot_name=~"walpost.*",wal_status=~"unreserved|lost"}) == 1
        for: 5m
        keep_firing_for: 3m
        labels: {severity: critical}
        annotations:
          summary: "Nothing reads slot {{ $labels.slot_name }}, or it is about to be lost"
          description: "PostgreSQL keeps WAL for it. A publisher reads it once it has published the requested rows of its table. If none runs, start one; if none will, remove the slot with walpost uninstall."
          command: walpost status
          runbook: docs/operate/incidents.md#the-slot-fills-up
