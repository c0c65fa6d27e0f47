# Alert rules for Prometheus. docs/runbook.md has a section for each.
# Use one job for each configuration file, with "postrider" in its name.
groups:
  - name: postrider
    rules:
      - alert: PostriderRelayDown
        expr: up{job=~".*postrider.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot read the metrics of relay {{ $labels.instance }}.
          runbook: docs/runbook.md#postriderrelaydown
      - alert: PostriderNobodyDelivers
        # The last part is for a job whose targets have all disappeared, as deleted pods do.
        expr: >-
          sum by (job, route) (postrider_partitions_held) == 0
          or sum by (job) (postrider_fleet_slots_held) == 0
          or max by (job) (up{job=~".*postrider.*"}) == 0
          or max by (job) (last_over_time(up{job=~".*postrider.*"}[1d])) unless max by (job) (up)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No relay of {{ $labels.job }} is known to hold a partition.
          runbook: docs/runbook.md#postridernobodydelivers
      - alert: PostriderNotReady
        expr: postrider_ready == 0 unless postrider_drained == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Relay {{ $labels.instance }} is not ready.
          runbook: docs/runbook.md#postridernotready
      - alert: PostriderSourceStalled
        expr: postrider_source_state > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Relay {{ $labels.instance }} cannot read the events for sink {{ $labels.sink }}.
          runbook: docs/runbook.md#postridersourcestalled
      - alert: PostriderNoProgress
        expr: postrider_seconds_since_progress > 20
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Events for sink {{ $labels.sink }} are pending, but none is being delivered.
          runbook: docs/runbook.md#postridernoprogress
      - alert: PostriderCheckpointsFailing
        expr: postrider_checkpoint_failing_seconds > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Relay {{ $labels.instance }} cannot write the checkpoints of sink {{ $labels.sink }}.
          runbook: docs/runbook.md#postridercheckpointsfailing
      - alert: PostriderSinkOutage
        expr: postrider_sink_state == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Relay {{ $labels.instance }} gets no confirmations from sink {{ $labels.sink }}.
          runbook: docs/runbook.md#postridersinkoutage
      - alert: PostriderSinkHalted
        expr: postrider_sink_state == 2
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Relay {{ $labels.instance }} has halted sink {{ $labels.sink }}.
          runbook: docs/runbook.md#postridersinkhalted
      - alert: PostriderRowsUnaccounted
        expr: max by (job, route) (postrider_rows_unaccounted) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The outbox of {{ $labels.job }} has rows that cannot be read.
          runbook: docs/runbook.md#postriderrowsunaccounted
      - alert: PostriderLagHigh
        # The last part keeps one member's pause from hiding another member's lag.
        expr: >-
          max by (job, route, sink) (postrider_lag_seconds
          unless on (job, route, sink, partition) postrider_paused > 0) > 300
          unless max by (job, route, sink) (postrider_rate_limited) > 0
          or max by (job, sink) (postrider_fleet_unplanned_lag_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The oldest pending event of sink {{ $labels.sink }} is over five minutes old.
          runbook: docs/runbook.md#postriderlaghigh
      - alert: PostriderEventsOverdue
        expr: max by (job, route) (postrider_later_overdue_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: An event of {{ $labels.job }} was due over five minutes ago, and still waits.
          runbook: docs/runbook.md#postridereventsoverdue
      - alert: PostriderRetentionBehind
        expr: max by (job, route) (postrider_retention_behind) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The relays of {{ $labels.job }} delete old events over an hour late.
          runbook: docs/runbook.md#postriderretentionbehind
      - alert: PostriderDeadLetters
        expr: max by (job, route, sink, partition) (postrider_dead_letters) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Partition {{ $labels.partition }} has dead letters for sink {{ $labels.sink }}.
          runbook: docs/runbook.md#postriderdeadletters
      - alert: PostriderManyParked
        expr: postrider_parked_alarm > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Over 1 % of the events for sink {{ $labels.sink }} become dead letters.
          runbook: docs/runbook.md#postridermanyparked
      - alert: PostriderSlotUnusable
        expr: max by (job, route) (postrider_wal_slot_state) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: Nobody reads the replication slot of {{ $labels.job }}.
          runbook: docs/runbook.md#postriderslotunusable
      - alert: PostriderSlotNearlyLost
        expr: >-
          max by (job, route) (postrider_wal_retained_bytes)
          > 3 * min by (job, route) (postrider_wal_safe_bytes)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The replication slot of {{ $labels.job }} has used three quarters of its budget.
          runbook: docs/runbook.md#postriderslotnearlylost
      - alert: PostriderWritesBlocked
        expr: max by (job, route) (postrider_tables_blocked) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: PostgreSQL refuses updates of a table that {{ $labels.job }} captures.
          runbook: docs/runbook.md#postriderwritesblocked
      - alert: PostriderTablesNotCaptured
        expr: max by (job, route) (postrider_tables_not_captured{reason="unpublished"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The changes of a table that {{ $labels.job }} should capture are not sent.
          runbook: docs/runbook.md#postridertablesnotcaptured
      - alert: PostriderMirrorBehind
        expr: postrider_wal_mirror_behind_seconds > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Mirror {{ $labels.mirror }} is behind the checkpoint of sink {{ $labels.sink }}.
          runbook: docs/runbook.md#postridermirrorbehind
      - alert: PostriderEventsExpireSoon
        expr: >-
          min by (job, route) (postrider_seconds_until_unsent_event_expires) < 86400
          unless min by (job, route) (postrider_seconds_until_unsent_event_expires)
          > 3 * max by (job, route) (postrider_lag_seconds)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Cosmos DB will delete unsent events of {{ $labels.job }} within a day.
          runbook: docs/runbook.md#postridereventsexpiresoon
      - alert: PostriderEventsExpired
        expr: postrider_cosmos_events_expired_total > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Cosmos DB deleted events before relay {{ $labels.instance }} sent them.
          runbook: docs/runbook.md#postridereventsexpired
      - alert: PostriderVersionsDiffer
        expr: >-
          count by (job) (count by (job, version) (postrider_build_info)) > 1
          or count by (job) (count by (job, commit) (postrider_build_commit_info)) > 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The relays of {{ $labels.job }} run different versions.
          runbook: docs/runbook.md#postriderversionsdiffer
      - alert: PostriderPaused
        expr: max by (job, route, sink) (postrider_pauses) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Sink {{ $labels.sink }} has been paused, wholly or in part, for an hour.
          runbook: docs/runbook.md#postriderpaused
      - alert: PostriderDrained
        expr: postrider_drained == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Relay {{ $labels.instance }} was drained an hour ago, and still runs.
          runbook: docs/runbook.md#postriderdrained
      - alert: PostriderNeedsAttention
        expr: postrider_problems > 0 unless postrider_drained == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Relay {{ $labels.instance }} has had a problem for 15 minutes.
          runbook: docs/runbook.md#postriderneedsattention
      - alert: PostriderMemberFailing
        # The second part is for the members beyond metric_members, which have no series.
        expr: >-
          max by (job, member) (postrider_member_failing) > 0
          or sum by (job) (postrider_fleet_members{state="failing"})
          > sum by (job) (postrider_member_failing)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: In {{ $labels.job }}, {{ or $labels.member "at least one more member" }} fails.
          runbook: docs/runbook.md#postridermemberfailing
      - alert: PostriderMembersWaiting
        expr: postrider_fleet_waiting_seconds > 300
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A member has waited over five minutes for its turn at {{ $labels.instance }}.
          runbook: docs/runbook.md#postridermemberswaiting
      - alert: PostriderFleetProblem
        expr: postrider_fleet_problems > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Relay {{ $labels.instance }} has a problem that concerns many members.
          runbook: docs/runbook.md#postriderfleetproblem
