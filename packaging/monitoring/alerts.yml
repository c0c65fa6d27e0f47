# Alert rules for Prometheus. Each ends with its remedy, from which docs/runbook.md is generated.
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
          description: |
            Prometheus gets no metrics from a relay. If the relay has exited, read the end of its log. If it runs and
            Prometheus gets status 401 or 421, check Prometheus's token (401) or
            [the relay's `hosts`](docs/operations/monitoring.md#the-admin-listener) (421).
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
          description: |
            None of the relays that Prometheus can reach holds a partition, so none of them delivers. If
            `postrider status` shows no active relay either, start one. If a relay already runs, read its `/readyz`.
      - alert: PostriderNotReady
        expr: postrider_ready == 0 unless postrider_drained == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Relay {{ $labels.instance }} is not ready.
          runbook: docs/runbook.md#postridernotready
          description: |
            A relay cannot deliver. Read its `/readyz`, and look up each reason in the
            [table of causes](docs/operations/monitoring.md#readiness). Once you correct the cause, the relay resumes by
            itself, unless [a sink is halted](docs/runbook.md#postridersinkhalted).
      - alert: PostriderSourceStalled
        expr: postrider_source_state > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Relay {{ $labels.instance }} cannot read the events for sink {{ $labels.sink }}.
          runbook: docs/runbook.md#postridersourcestalled
          description: |
            The relay cannot read the pending events. `postrider status` names the cause. If it prints an SQL statement,
            run that statement.
      - alert: PostriderNoProgress
        expr: postrider_seconds_since_progress > 20
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Events for sink {{ $labels.sink }} are pending, but none is being delivered.
          runbook: docs/runbook.md#postridernoprogress
          description: |
            A partition has pending events, but none is being delivered. `/readyz` names the partition and the last
            error.
      - alert: PostriderCheckpointsFailing
        expr: postrider_checkpoint_failing_seconds > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Relay {{ $labels.instance }} cannot write the checkpoints of sink {{ $labels.sink }}.
          runbook: docs/runbook.md#postridercheckpointsfailing
          description: |
            The relay cannot save its progress, so each partition
            [stops after at most 65,536 more events](docs/operations/dead-letters.md#the-database-fails). Correct the
            database's error, which `/readyz` shows. Avoid a restart, which would repeat the events since the last
            checkpoint.
      - alert: PostriderSinkOutage
        expr: postrider_sink_state == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Relay {{ $labels.instance }} gets no confirmations from sink {{ $labels.sink }}.
          runbook: docs/runbook.md#postridersinkoutage
          description: |
            A sink's destination accepts nothing, so events wait in the outbox. `/readyz` shows the error. Delivery
            resumes when the destination is back.
      - alert: PostriderSinkHalted
        expr: postrider_sink_state == 2
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Relay {{ $labels.instance }} has halted sink {{ $labels.sink }}.
          runbook: docs/runbook.md#postridersinkhalted
          description: |
            The relay has stopped a sink, and waits for you. A sink halts if the database reports damaged data, or if a
            stored checkpoint is invalid. A sink also halts after a failed event if it has `on_failure = "halt"`, and
            after [a lost replication slot](docs/stores/postgres-slots.md#recover-from-a-lost-slot) if the source has
            `recover = "halt"` or `messages`. Find `the sink is halted` in the log, correct the cause, and restart the
            relay.
      - alert: PostriderRowsUnaccounted
        expr: max by (job, route) (postrider_rows_unaccounted) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The outbox of {{ $labels.job }} has rows that cannot be read.
          runbook: docs/runbook.md#postriderrowsunaccounted
          description: |
            The outbox has rows that the relay cannot read, for example after someone restarted the outbox's sequence or
            row security was turned on. **Do not delete rows.** Run `postrider status`, and then the SQL statement that
            it prints. Check the result with
            [`postrider verify`](docs/operations/monitoring.md#look-for-missing-events).
      - alert: PostriderLagHigh
        # A reader of the feed may poll rarely.
        # The last part keeps one member's pause from hiding another member's lag.
        expr: >-
          max by (job, route, sink) (postrider_lag_seconds{sink!~"feed:.*"}
          unless on (job, route, sink, partition) postrider_paused > 0) > 300
          unless max by (job, route, sink) (postrider_rate_limited) > 0
          or max by (job, sink) (postrider_fleet_unplanned_lag_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The oldest pending event of sink {{ $labels.sink }} is over five minutes old.
          runbook: docs/runbook.md#postriderlaghigh
          description: |
            The lag has stayed above five minutes for five minutes. If `postrider_pending_events` is falling, the relay
            is catching up. If `postrider_publish_seconds` has risen, the sink is slow. If only one partition lags,
            search the log for `event delivery failed`. With the source `postgres-changes`, this alert never fires, so
            watch `postrider_wal_lag_bytes` instead.
      - alert: PostriderEventsOverdue
        expr: max by (job, route) (postrider_later_overdue_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: An event of {{ $labels.job }} was due over five minutes ago, and still waits.
          runbook: docs/runbook.md#postridereventsoverdue
          description: |
            [Events for later](docs/later.md) are due, but have not entered the outbox. Search the relay's log for
            errors with `moving due events`. A due event also waits for any open transaction that has appended with the
            same key, or is cancelling that event. End that transaction.
      - alert: PostriderRetentionBehind
        expr: max by (job, route) (postrider_retention_behind) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The relays of {{ $labels.job }} delete old events over an hour late.
          runbook: docs/runbook.md#postriderretentionbehind
          description: |
            [Retention](docs/operations/backup.md#retention) deletes, but is over an hour behind. That is expected for a
            while after you have shortened `retention`, or after a long pause of a sink. If the outbox does not shrink,
            events expire faster than the relay deletes them. Raise `prune_batch` in `[relay]`, or run
            `postrider prune`, which makes no pauses for your application.
      - alert: PostriderDeadLetters
        expr: max by (job, route, sink, partition) (postrider_dead_letters) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Partition {{ $labels.partition }} has dead letters for sink {{ $labels.sink }}.
          runbook: docs/runbook.md#postriderdeadletters
          description: |
            The relay has set events aside as dead letters.
            [Requeue, skip or drop them](docs/operations/dead-letters.md#free-a-stuck-key). Skipped dead letters keep
            this alert firing until you drop them.
      - alert: PostriderManyParked
        expr: postrider_parked_alarm > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Over 1 % of the events for sink {{ $labels.sink }} become dead letters.
          runbook: docs/runbook.md#postridermanyparked
          description: |
            Over 1% of a sink's events in the last minute became dead letters. Look for a common reason in
            `postrider dead-letters list`. Correct the cause, and send the events again with
            `postrider dead-letters requeue --sink NAME --state parked`.
      - alert: PostriderSlotUnusable
        expr: max by (job, route) (postrider_wal_slot_state) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: Nobody reads the replication slot of {{ $labels.job }}.
          runbook: docs/runbook.md#postriderslotunusable
          description: |
            One of Postrider's replication slots is not being read, so PostgreSQL's log may fill the disk. Read the
            slot's state in `postrider status`, and follow
            [the remedy for that state](docs/stores/postgres-slots.md#states-of-a-slot). With `postgres-changes`, each
            sink has its own slot, so a paused, halted or removed sink raises this alert too.
      - alert: PostriderSlotNearlyLost
        expr: >-
          max by (job, route) (postrider_wal_retained_bytes)
          > 3 * min by (job, route) (postrider_wal_safe_bytes)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The replication slot of {{ $labels.job }} has used three quarters of its budget.
          runbook: docs/runbook.md#postriderslotnearlylost
          description: |
            The log that a replication slot keeps has reached three quarters of PostgreSQL's `max_slot_wal_keep_size`.
            At that limit, PostgreSQL gives up the slot, and
            [undelivered events are lost](docs/stores/postgres-slots.md#recover-from-a-lost-slot) with
            `postgres-changes` or the source's setting `messages`. Find the
            slowest sink in `postrider status`, and get it working. To gain time, raise the limit if the disk has room.
      - alert: PostriderWritesBlocked
        expr: max by (job, route) (postrider_tables_blocked) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: PostgreSQL refuses updates of a table that {{ $labels.job }} captures.
          runbook: docs/runbook.md#postriderwritesblocked
          description: |
            PostgreSQL refuses your application's updates and deletes on a [captured table](docs/changes/capture.md),
            for example because a migration dropped its primary key. `postrider status` prints an SQL statement that
            corrects this. Run it as the table's owner.
      - alert: PostriderTablesNotCaptured
        expr: max by (job, route) (postrider_tables_not_captured{reason="unpublished"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The changes of a table that {{ $labels.job }} should capture are not sent.
          runbook: docs/runbook.md#postridertablesnotcaptured
          description: |
            A new or recreated table matches your configuration, but
            [its changes are not sent](docs/changes/capture.md#new-tables). If you do not want the table, add it to
            `exclude` in `[source]`, and run `postrider reload`. Otherwise, first
            [hide or hash its private columns](docs/changes/privacy.md), because all other columns will be sent. Then
            follow the remedy in `postrider status`.
      - alert: PostriderMirrorBehind
        expr: postrider_wal_mirror_behind_seconds > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Mirror {{ $labels.mirror }} is behind the checkpoint of sink {{ $labels.sink }}.
          runbook: docs/runbook.md#postridermirrorbehind
          description: |
            The relay cannot update a [mirror](docs/stores/postgres-slots.md#checkpoint-mirrors), the second copy of its
            checkpoints. Delivery continues, but if the database loses its checkpoints, the relay repeats the events
            since the mirror's last update. Read the error in the log, and check the mirror's file or database.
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
          description: |
            Cosmos DB will delete undelivered events within a day. Find the sink with the highest lag in
            `postrider status`, and get it working. Do not raise the `ttl` of saved events, because that reorders them.
            The alert waits until the events have used a quarter of their time to live, and then for another minute.
            To end this risk, [give new events no time to live](docs/stores/cosmos.md#time-to-live).
      - alert: PostriderEventsExpired
        expr: postrider_cosmos_events_expired_total > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Cosmos DB deleted events before relay {{ $labels.instance }} sent them.
          runbook: docs/runbook.md#postridereventsexpired
          description: |
            Cosmos DB has deleted events before they were delivered, so they are lost. To find the affected documents,
            compare each document's `lastSeq` with the `seq` numbers of the events that you received. Let your
            application append those documents' current state. The alert stays until you restart the relay.
      - alert: PostriderVersionsDiffer
        expr: >-
          count by (job) (count by (job, version) (postrider_build_info)) > 1
          or count by (job) (count by (job, commit) (postrider_build_commit_info)) > 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The relays of {{ $labels.job }} run different versions.
          runbook: docs/runbook.md#postriderversionsdiffer
          description: |
            The relays have run different versions for an hour. Find the old relays by the metrics
            `postrider_build_info` and `postrider_build_commit_info`, and upgrade them.
      - alert: PostriderPaused
        expr: max by (job, route, sink) (postrider_pauses) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Sink {{ $labels.sink }} has been paused, wholly or in part, for an hour.
          runbook: docs/runbook.md#postriderpaused
          description: |
            A sink, partition or key has been paused for an hour. `postrider history` shows who paused it, and the
            `--reason` if one was given. `postrider status` prints the command that ends each pause.
      - alert: PostriderDrained
        expr: postrider_drained == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Relay {{ $labels.instance }} was drained an hour ago, and still runs.
          runbook: docs/runbook.md#postriderdrained
          description: |
            A relay has been idle for an hour after `postrider drain`, so it cannot replace a relay that fails.
            `postrider history` shows who drained it. Stop the relay, or put it back to work with
            `postrider resume --relay NAME`.
      - alert: PostriderNeedsAttention
        expr: postrider_problems > 0 unless postrider_drained == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Relay {{ $labels.instance }} has had a problem for 15 minutes.
          runbook: docs/runbook.md#postriderneedsattention
          description: |
            A relay has had a problem for 15 minutes, though it may still deliver. If another alert fires too, begin
            with that one. This alert also covers problems without an alert of their own, such as old events that cannot
            be deleted. The console shows each problem with its remedy, and `/readyz?format=json` lists them under
            `problems`.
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
          description: |
            The relay cannot deliver from one of its databases, or that database's settings are invalid. The other
            databases continue. Run `postrider doctor` with `--member NAME` in a fleet, or `--route NAME` for a
            `[[route]]`.
      - alert: PostriderMembersWaiting
        expr: postrider_fleet_waiting_seconds > 300
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A member has waited over five minutes for its turn at {{ $labels.instance }}.
          runbook: docs/runbook.md#postridermemberswaiting
          description: |
            A fleet's member has waited over five minutes for a database connection. Raise `max_server_connections` (for
            each database server) or `max_connections` (for all servers) in `[fleet]`. With `[fleet.control]`, you can
            add relays instead.
      - alert: PostriderFleetProblem
        expr: postrider_fleet_problems > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Relay {{ $labels.instance }} has a problem that concerns many members.
          runbook: docs/runbook.md#postriderfleetproblem
          description: |
            The console and the log name one of these causes:

            - The relay cannot read the folder or query that lists the members. It keeps serving the members that it
            last read.
            - The relay cannot use [the control database](docs/operations/fleets.md#several-relays), through which
            relays divide the members. Each relay keeps its members, but none takes over from a relay that dies.
            - The relay cannot watch a PostgreSQL server's `pg_stat_database`, where it notices writes to
            [sleeping members](docs/operations/fleets.md#sleep-and-connections). Those members' events are delayed. The
            relay uses at most a quarter of `max_connections` to watch servers, one connection for each. If you have
            more servers, raise that setting.
            - The list of members is empty, or has shrunk by over half (`fleet.shrunk`). The missing members' events
            wait until you correct the list. If you removed some members on purpose, run `postrider reload` to accept
            the shorter list.
            - A member has left the list, and its replication slot still keeps the server's log (`fleet.slot`). List the
            member again, and [remove it with its slot](docs/operations/fleets.md#add-and-remove-members). The SQL
            statement in the message also drops the slot, but does not check for undelivered events. The console shows
            one such slot at a time.
