# Prometheus alert rules. They expect the nodes in a scrape job named "corgi".
#
# Every aggregation and match keeps the labels cluster, namespace and service, so that no cluster hides the faults of
# another. The Prometheus operator sets the last two. Without it, give each cluster's targets a label "cluster".
#
# What only a leader reports vanishes during a failover. Once such an alert fires, it therefore reads its own state from
# ALERTS, and continues for 5 minutes without its cause. If it names a node, it also continues until the alert of the
# next leader fires. keep_firing_for cannot do the latter, and Prometheus before 2.42 refuses a file that has it.
groups:
  - name: corgi
    rules:
      - alert: CorgiNodeDown
        expr: up{job="corgi"} == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The node does not answer scrapes."
          description: "Run corgi status, and start the node."
      - alert: CorgiGroupWithoutLeader
        expr: max by (job, cluster, namespace, service, group) (corgi_group_available) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Paxos group {{ $labels.group }} has no leader with a majority, so its writes fail."
          description: "Start a majority of its nodes; see corgi status."
      - alert: CorgiDiskFull
        expr: corgi_log_full == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The node has no disk space for its log."
          description: "corgi status names its largest topics. Start the workers, shorten retention, delete topics, or add disk space."
      - alert: CorgiDiskFilling
        expr: corgi_disk_full_in_seconds < 6 * 3600 and corgi_log_full == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The node's disk will be full in {{ $value | humanizeDuration }}."
          description: "Run corgi status for the topics that grow."
      - alert: CorgiMemoryFull
        expr: corgi_memory_full == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "New data is refused, because the node is out of memory."
          description: "Delete data, shorten retention, add nodes, or raise the limit; see corgi status."
      - alert: CorgiTopicFull
        expr: max by (job, cluster, namespace, service, topic) (corgi_topic_used_bytes / corgi_topic_max_bytes) >= 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The topic {{ $labels.topic }} is full, and refuses new messages."
          description: "Add workers, delete messages, or raise its max_bytes."
      - alert: CorgiGroupStopped
        expr: corgi_set_aside{scope="group"} > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "A Paxos group has stopped on this node after an internal error."
          description: "Run corgi status, and report the traceback in the node's log."
      - alert: CorgiInternalError
        expr: corgi_set_aside{scope!="group"} > 0
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "A request, a service or the work on a topic fails with an internal error."
          description: "Run corgi status, and report the traceback in the node's log."
      - alert: CorgiDataLost
        expr: corgi_values_lost > 0
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "Stored messages are corrupt on every replica."
          description: "Run corgi status for the lost offsets."
      - alert: CorgiSpoolFull
        expr: corgi_spool_full > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The node has no majority, and its spool is full."
          description: "Start the other nodes."
      - alert: CorgiNodeNotVoting
        expr: corgi_voting == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The node does not vote, so the cluster tolerates one failure less."
          description: "Check its recovery with corgi status."
      - alert: CorgiPeerUnreachable
        expr: corgi_peer_connected == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The node cannot reach node {{ $labels.peer }}."
          description: "Check that node, the network and the certificates."
      - alert: CorgiNodeImpaired
        expr: corgi_impairments{cause!="link-down"} > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The node or one of its links is half broken: {{ $labels.cause }}."
          description: "Run corgi status for the remedy, and stop no other node meanwhile."
      - alert: CorgiNodeLagging
        expr: corgi_replica_lag_seconds > 2
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The node needs {{ $value | humanizeDuration }} for the messages that it lacks."
          description: "Check its disk and its links, and stop no other node meanwhile."
      - alert: CorgiLogOutputBlocked
        expr: corgi_output_blocked == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Nothing reads the node's log output, so lines are dropped."
          description: "Restart the program that collects its stderr."
      - alert: CorgiUnderReplicated
        expr: |
          corgi_groups_under_replicated > 0
          or max_over_time(corgi_groups_under_replicated[20m]) > 0
            and on (job, cluster, namespace, service, instance) ALERTS{alertname="CorgiUnderReplicated", alertstate="firing"}
            and on (job, cluster, namespace, service) max_over_time(corgi_groups_under_replicated[5m]) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Paxos groups have fewer replicas than they should."
          description: "See corgi cluster plan."
      - alert: CorgiLeadersUnstable
        expr: increase(corgi_group_leadership_changes_total[10m]) > 5
        for: 15m  # longer than the range, which a roll and a drain can fill with planned changes
        labels:
          severity: warning
        annotations:
          summary: "Paxos group {{ $labels.group }} keeps changing its leader."
          description: "Check CPU and disk latency, or raise suspicion_ms."
      - alert: CorgiMemoryLow
        expr: corgi_memory_low == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The node is near its memory limit."
          description: "corgi status shows what its memory is used for."
      - record: corgi:limit_nearly_reached
        expr: max by (job, cluster, namespace, service, limit) (corgi_limit_used_ratio) >= 0.8
      - alert: CorgiLimitNearlyReached
        expr: |
          corgi:limit_nearly_reached
          or max_over_time(corgi:limit_nearly_reached[5m])
            and on (job, cluster, namespace, service, limit) ALERTS{alertname="CorgiLimitNearlyReached", alertstate="firing"}
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The limit {{ $labels.limit }} is nearly reached."
          description: "corgi status names what uses it, and the remedy."
      - alert: CorgiTopicNearlyFull
        expr: max by (job, cluster, namespace, service, topic) (corgi_topic_used_bytes / corgi_topic_max_bytes) >= 0.8
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The topic {{ $labels.topic }} has used over 80% of its max_bytes."
          description: "Add workers, delete messages, or raise its max_bytes, before it refuses new messages."
      - alert: CorgiUploadsLagging
        expr: |
          corgi_upload_lag_seconds > 300 or corgi_object_store_failing == 1
          or max_over_time(corgi_upload_lag_seconds[15m]) > 300
            and on (job, cluster, namespace, service, instance) ALERTS{alertname="CorgiUploadsLagging", alertstate="firing"}
            and on (job, cluster, namespace, service) max_over_time(corgi_upload_lag_seconds[5m]) > 300
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Old messages are not moving to object storage."
          description: "They stay on the disks, which may fill up. See corgi store status."
      - alert: CorgiObjectsLost
        expr: |
          corgi_objects_lost > 0
          or max_over_time(corgi_objects_lost[5m]) > 0
            and on (job, cluster, namespace, service, instance) ALERTS{alertname="CorgiObjectsLost", alertstate="firing"}
        labels:
          severity: critical
        annotations:
          summary: "Objects with old messages are missing or damaged, and their readers wait."
          description: "List them with corgi store verify, and put them back. If they are gone, run corgi store accept-loss."
      - alert: CorgiObjectStoreDisplaced
        expr: |
          corgi_object_store_displaced > 0
          or max_over_time(corgi_object_store_displaced[6m]) > 0
            and on (job, cluster, namespace, service, instance) ALERTS{alertname="CorgiObjectStoreDisplaced", alertstate="firing"}
            and on (job, cluster, namespace, service) max_over_time(corgi_object_store_displaced[5m]) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Another copy of this cluster owns the object store, so this one neither uploads nor deletes."
          description: "Run corgi store take-over on the cluster that is in use, and stop or detach the copy."
      - alert: CorgiObjectMoveFailing
        expr: |
          corgi_object_moves_failing > 0
          or max_over_time(corgi_object_moves_failing[15m]) > 0
            and on (job, cluster, namespace, service, instance) ALERTS{alertname="CorgiObjectMoveFailing", alertstate="firing"}
            and on (job, cluster, namespace, service) max_over_time(corgi_object_moves_failing[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Objects cannot be moved to their new location."
          description: "See corgi store status, and give every node access to the new location."
      - alert: CorgiSlowDisk
        expr: corgi_log_sync_seconds{quantile="0.99"} > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Disk syncs take over 100 ms."
          description: "Give the node a faster disk of its own."
      - alert: CorgiSyncsSlow
        expr: corgi_log_sync_lasting_seconds >= 0.1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Every disk sync takes about {{ $value | humanizeDuration }}, which delays all writes."
          description: "Check the device and its I/O limits, or publish less."
      - alert: CorgiShortOfCpu
        expr: corgi_loop_late_ratio >= 0.4
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The node's event loop is late for {{ $value | humanizePercentage }} of the time."
          description: "Raise its CPU limit, use several cores, or add nodes."
      - alert: CorgiPublishingThrottled
        expr: avg_over_time((corgi_groups_throttled > bool 0)[5m:1m]) > 0.5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The node throttles publishing, because writes are slow."
          description: "Check the links, disks and processors of the replicas, publish less, or add nodes."
      - alert: CorgiClockSkew
        expr: abs(corgi_peer_clock_offset_seconds) > 2
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The clock differs from that of node {{ $labels.peer }}."
          description: "Synchronize the clocks."
      - alert: CorgiClockWrong
        expr: abs(corgi_clock_error_seconds) > 5
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The clock of this node differs from the cluster's date, and is ignored."
          description: "Correct this node's clock before another node fails."
      - alert: CorgiDateUnknown
        expr: corgi_date_unknown_seconds > 60
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "This node has no date, so delays, schedules and tokens do not work on it."
          description: "Start the missing nodes, or correct the clocks that corgi status names."
      - record: corgi:consumer_behind
        expr: |
          max by (job, cluster, namespace, service, group, topic) (corgi_consumer_behind_seconds) > 600
          unless (
            sum by (job, cluster, namespace, service, group, topic) (corgi_jobs{state="waiting"}) > 0
            and sum by (job, cluster, namespace, service, group, topic) (corgi_jobs{state="ready"}) == 0
          )
      - alert: CorgiConsumerBehind
        expr: |
          corgi:consumer_behind
          or max_over_time(corgi:consumer_behind[5m])
            and on (job, cluster, namespace, service, group, topic) ALERTS{alertname="CorgiConsumerBehind", alertstate="firing"}
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Consumer group {{ $labels.group }} is over ten minutes behind in {{ $labels.topic }}."
          description: "See corgi group describe."
      - record: corgi:dead_letters
        expr: sum by (job, cluster, namespace, service, group, topic) (corgi_jobs{state="dead"}) > 0
      - alert: CorgiDeadLetters
        expr: |
          corgi:dead_letters
          or max_over_time(corgi:dead_letters[5m])
            and on (job, cluster, namespace, service, group, topic) ALERTS{alertname="CorgiDeadLetters", alertstate="firing"}
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Consumer group {{ $labels.group }} has {{ $value }} dead letters in {{ $labels.topic }}."
          description: "See corgi dlq errors, fix the cause, and then retry or drop them."
      - record: corgi:jobs_without_worker
        expr: |
          max by (job, cluster, namespace, service, group, topic) (corgi_jobs_oldest_seconds{group!=""}) > 300
          and sum by (job, cluster, namespace, service, group, topic) (corgi_jobs{state="running"}) == 0
          unless sum by (job, cluster, namespace, service, group, topic) (corgi_jobs{state="retrying"}) > 0
          unless (
            sum by (job, cluster, namespace, service, group, topic) (corgi_jobs{state="waiting"}) > 0
            and max by (job, cluster, namespace, service, group, topic) (corgi_jobs_workers) > 0
          )
          unless on (job, cluster, namespace, service, group, topic) (corgi_jobs_paused or corgi_jobs_redrive_topic)
      - alert: CorgiJobsWithoutWorker
        expr: |
          corgi:jobs_without_worker
          or max_over_time(corgi:jobs_without_worker[5m])
            and on (job, cluster, namespace, service, group, topic) ALERTS{alertname="CorgiJobsWithoutWorker", alertstate="firing"}
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Jobs are ready in {{ $labels.topic }}, and {{ $labels.group }} runs none."
          description: "Start its workers, or check their logs."
      - record: corgi:jobs_retrying
        expr: |
          sum by (job, cluster, namespace, service, group, topic) (corgi_jobs{state="retrying"}) > 0
          and max by (job, cluster, namespace, service, group, topic) (corgi_jobs_failing_seconds or corgi_jobs_oldest_seconds) > 900
          unless on (job, cluster, namespace, service, group, topic) (corgi_jobs_paused or corgi_jobs_redrive_topic)
      - alert: CorgiJobsRetrying
        expr: |
          corgi:jobs_retrying
          or max_over_time(corgi:jobs_retrying[5m])
            and on (job, cluster, namespace, service, group, topic) ALERTS{alertname="CorgiJobsRetrying", alertstate="firing"}
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Jobs of {{ $labels.group }} in {{ $labels.topic }} keep failing."
          description: "See corgi job list --state retrying --tracebacks."
      - alert: CorgiJobsUnreported
        expr: corgi_jobs_unreported_queues > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The node leads more queues with jobs than it reports, so alerts can miss some."
          description: "Add nodes, or delete unused topics and consumer groups."
      - alert: CorgiCertificateExpiring
        expr: corgi_tls_certificate_valid_seconds < 30 * 86400
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "The node's certificate expires within 30 days."
          description: "Run corgi cluster tls renew."
      - alert: CorgiPausedAfterRestore
        expr: corgi_restore_paused_groups > 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "Retention and timers are still paused after a restore."
          description: "Run corgi backup resume."
