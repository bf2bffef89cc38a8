# Prometheus alert rules. List this file under rule_files, and name the scrape jobs "quorate" for the nodes and
# "quorate-workers" for the workers. If one Prometheus watches several clusters, give each its own label `namespace`.
groups:
  - name: quorate-nodes
    rules:
      - alert: QuorateNoLeader
        expr: sum by (namespace, job) (quorate_role{role="leader"}) == 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "The cluster has no leader, so nothing can be written. Bring back a majority of the nodes."

      - alert: QuorateNodeDown
        expr: up{job="quorate"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.instance }} does not answer. Restart or replace it."

      - alert: QuorateFollowerBehind
        expr: quorate_follower_lag_entries > 10000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A follower of {{ $labels.instance }} is down or too slow. See `quorate status`."

      - alert: QuorateDiskSlow
        expr: quorate_disk_sync_seconds{quantile="0.99"} > 0.015
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A sync on {{ $labels.instance }} takes over a tenth of the default election timeout."

      - alert: QuorateDiskFull
        expr: quorate_disk_full == 1
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full. The node continues when there is room."

      - alert: QuorateSnapshotsFailing
        expr: quorate_snapshot_failing == 1 or increase(quorate_snapshot_failures_total[10m]) > 2
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Snapshots of {{ $labels.instance }} fail, so it will soon refuse writes. See its log."

      - alert: QuorateLogFull
        expr: quorate_log_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} takes no writes until a snapshot succeeds. See `quorate status`."

      - alert: QuorateFilesLost
        expr: quorate_files_lost == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has lost files. Save a backup before you stop it; see `quorate status`."

      - alert: QuorateDiskWentBack
        expr: quorate_history_differs > 0 or quorate_history_missing_entries > 0 or increase(quorate_history_rollbacks_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reports that a member's disk went back in time. See `quorate status`."

      - alert: QuorateTwoClusters
        expr: quorate_other_cluster_nodes > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has found a second cluster, so a lock can have two holders. See `quorate status`."

      - alert: QuorateCopiedNode
        expr: quorate_duplicate_nodes > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has found two nodes that run from copies of one directory. See `quorate status`."

      - alert: QuorateFrequentElections
        expr: increase(quorate_elections_total[1h]) > 5
        labels: {severity: warning}
        annotations:
          summary: "The timeouts of {{ $labels.instance }} may be too short for its disk or network."

      - alert: QuorateWrongCluster
        expr: increase(quorate_connection_events_total{event="wrong_cluster"}[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} was contacted by another cluster. Check addresses and member lists."

  - name: quorate-workers
    rules:
      - alert: QuorateWorkerDown
        expr: up{job="quorate-workers"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The workers at {{ $labels.instance }} do not answer."

      - alert: QuorateNoWorkers
        expr: max by (namespace) (up{job="quorate-workers"}) == 0 or absent(up{job="quorate-workers"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No worker answers."

      # With --workers, the supervisor answers a scrape even if none of its processes runs.
      - alert: QuorateWorkerNotReady
        expr: quorate_app_process_ready == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Process {{ $labels.process }} at {{ $labels.instance }} serves no calls. See its log."

      - alert: QuorateWorkerCrashing
        expr: increase(quorate_app_process_restarts_total[10m]) > 3
        labels: {severity: critical}
        annotations:
          summary: "Process {{ $labels.process }} at {{ $labels.instance }} keeps exiting. See its log."

      - alert: QuorateStoreDown
        expr: min by (namespace, app) (quorate_app_store_up) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A worker of {{ $labels.app }} cannot read its store. See `quorate app status {{ $labels.app }}`."

      - alert: QuorateSlotsWithoutOwner
        expr: max by (namespace, app, component) (quorate_app_unowned_slots) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No worker serves some keys of {{ $labels.component }}. See `quorate app status {{ $labels.app }}`."

      # The first part sees rare calls, and the second also those that fail before they start, as in on_activate.
      - alert: QuorateCallsFailing
        expr: |
          sum by (namespace, app, component) (rate(quorate_app_calls_total{outcome=~"error|refused|interrupted"}[5m]))
            / sum by (namespace, app, component) (rate(quorate_app_calls_total[5m])) > 0.05
          or max by (namespace, app, component) (quorate_app_health_reason{reason="calls_failing"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Over 5% of the calls to {{ $labels.component }} fail. See the logs of the workers."

      - alert: QuorateWorkLate
        expr: histogram_quantile(0.9, sum by (namespace, app, kind, le) (rate(quorate_app_lateness_seconds_bucket[5m]))) > 5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One {{ $labels.kind }} in ten is over 5 seconds late. See `quorate app status {{ $labels.app }}`."

      - alert: QuorateKeyOverloaded
        expr: sum by (namespace, app, component) (rate(quorate_app_events_total{event=~"overloaded|expired"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A key of {{ $labels.component }} gets more calls than it can handle."

      - alert: QuorateBacklog
        expr: >
          max by (namespace, app, component, reason)
          (quorate_app_health_reason{reason=~"messages_waiting|reminders_overdue|runs_undeclared"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Stored work of {{ $labels.component }} does not move. See `quorate app status {{ $labels.app }}`."

      - alert: QuorateMessageSetAside
        expr: max by (namespace, app, component) (quorate_app_backlog{kind="set_aside"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "A message could not be delivered. See `quorate app messages {{ $labels.app }}`."

      - alert: QuorateRunStuck
        expr: max by (namespace, app, component) (quorate_app_backlog{kind="stuck"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A run of {{ $labels.component }} is stuck. See `quorate app runs list {{ $labels.app }}`."

      - alert: QuorateRunWouldBeStuck
        expr: sum by (namespace, app, component, line) (quorate_app_runs_would_be_stuck) > 0
        labels: {severity: warning}
        annotations:
          summary: "Runs of {{ $labels.component }} will be stuck at {{ $labels.line }}. Roll back, or deploy a fix."

      - alert: QuorateStepsFailing
        expr: max by (namespace, app, component, reason) (quorate_app_health_reason{reason=~"steps_failing|runs_failing"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Over 5% of the steps or runs of {{ $labels.component }} fail. See the logs of the workers."

      - alert: QuorateLimitDeadlock
        expr: max by (namespace, app, component) (quorate_app_health_reason{reason="limit_deadlock"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Holders of {{ $labels.component }} wait for queued runs. See `quorate app status {{ $labels.app }}`."

      - alert: QuorateLimitWaitLong
        expr: max by (namespace, app, limit) (quorate_app_limit_oldest_wait_seconds) > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Work has waited over an hour for {{ $labels.limit }}. See `quorate app limits {{ $labels.app }}`."

      # Without workers, these series come from `quorate app queues APP --metrics HOST:PORT`.
      - alert: QuorateQueueBehind
        expr: |
          max by (namespace, app, queue) (quorate_app_queue_oldest_wait_seconds)
            > max by (namespace, app, queue) (quorate_app_queue_behind_seconds)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The queue {{ $labels.queue }} is behind. See `quorate app queues {{ $labels.app }}`."

      - alert: QuorateStoreFilling
        expr: max by (namespace, app) (quorate_app_health_reason{reason=~"store_filling|store_crowded"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The cluster's store is full, or the app is outgrowing it. See `quorate app status {{ $labels.app }}`."

      - alert: QuorateWorkerUnhealthy
        expr: |
          quorate_app_health_reason{reason=~"cut_off|unreachable|keys_unhealthy|worker_frozen"}
            or quorate_app_health{status="unknown"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports trouble, or hangs. See `quorate app status {{ $labels.app }}`."
