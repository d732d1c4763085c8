# Alert rules for Prometheus, explained in docs/operate/monitor.md. Name this file under `rule_files` in Prometheus' configuration.
# Each `runbook` is a section of raftlog's manual.
# deploy/kuberay/monitoring.yaml has them for Kubernetes: `python -m tools.make_kuberay` copies them there.
# "critical": a broker or a deployed program is down, or records cannot be written or archived.
groups:
  - name: raftlog
    rules:
      - alert: RaftlogDown
        # One of several clusters is missed for a day. That there is none at all is reported without end.
        expr: >-
          (count by (cluster) (count_over_time(ray_raftlog_leaders[1d])) unless count by (cluster) (ray_raftlog_leaders))
          or on () absent(ray_raftlog_leaders)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No broker of cluster {{ $labels.cluster }} reports"
          runbook: docs/operate/repair.md#the-whole-cluster-is-down
          description: >-
            All brokers are down, or Prometheus does not get their metrics. Run
            `raftlog health --cluster '{{ or $labels.cluster "NAME" }}'`. If nobody answers, bring back Ray and its
            nodes, then `raftlog start --cluster '{{ or $labels.cluster "NAME" }}'`. If all is well, look at
            Prometheus' targets.
      - alert: RaftlogPartitionOffline
        # Without a majority of the brokers the controller sees nothing new, but the remaining brokers do.
        expr: >-
          max by (cluster) (ray_raftlog_offline_partitions) > 0
          or max by (cluster) (ray_raftlog_leaderless_replicas) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "A partition of cluster {{ $labels.cluster }} has no leader"
          runbook: docs/operate/repair.md#a-partition-has-no-leader
          description: >-
            It can be neither written nor read. Bring back the brokers that hold it:
            `raftlog health --cluster '{{ $labels.cluster }}'` names them.
      - alert: RaftlogUnderReplicated
        expr: sum by (cluster) (ray_raftlog_under_replicated_partitions) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Replicas of cluster {{ $labels.cluster }} are behind or missing"
          runbook: docs/operate/repair.md#why-does-a-replica-lag
          description: >-
            One more loss may stop a partition. `raftlog status --cluster '{{ $labels.cluster }}'` says which replicas
            lag, and why. Add a node if one is gone for good.
      - alert: RaftlogBrokerLost
        expr: 'max by (cluster) (ray_raftlog_brokers{state="lost"}) > 0'
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A broker of cluster {{ $labels.cluster }} does not answer"
          runbook: docs/operate/repair.md#a-broker-or-node-is-down
          description: >-
            Look at its node, its process (`ray list actors`) and its log file.
      - alert: RaftlogControllerDown
        # A metadata actor that is gone exports nothing.
        expr: >-
          max by (cluster) (ray_raftlog_controller_look_seconds) > 60
          or (count by (cluster) (ray_raftlog_leaders) unless count by (cluster) (ray_raftlog_controller_look_seconds))
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The controller of cluster {{ $labels.cluster }} is down"
          runbook: docs/operate/repair.md#rays-head-node-is-down
          description: >-
            No broker is started and no replica moves; produce and consume continue. Look at Ray's head node and the
            log of the metadata actor; `raftlog start --cluster '{{ $labels.cluster }}'` starts the actor if it is
            gone. If most brokers are away, the controller cannot work: bring those back first.
      - alert: RaftlogStorageFault
        expr: >-
          sum by (cluster, broker) (ray_raftlog_storage_fault) > 0
          or max by (cluster, broker) (ray_raftlog_journal_pending_seconds) > 30
        for: 0s
        labels: {severity: critical}
        annotations:
          summary: "The disk of broker {{ $labels.broker }} of cluster {{ $labels.cluster }} is full, has failed or hangs"
          runbook: docs/operate/repair.md#the-disk-is-full
          description: >-
            The broker takes no writes. Make room, or replace the disk.
      - alert: RaftlogDiskFillingUp
        expr: min by (cluster, broker) (ray_raftlog_disk_full_seconds) < 4 * 3600
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of broker {{ $labels.broker }} of cluster {{ $labels.cluster }} will be full in {{ $value | humanizeDuration }}"
          runbook: docs/operate/repair.md#the-disk-is-full
          description: >-
            The estimate assumes the rate of the last five minutes. Shorten a retention, delete topics or add a node.
            `raftlog topics list --wide --cluster '{{ $labels.cluster }}'` shows the size of each topic.
      - alert: RaftlogDiskNearlyFull
        expr: min by (cluster, broker) (ray_raftlog_disk_free_bytes) < 10e9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of broker {{ $labels.broker }} of cluster {{ $labels.cluster }} is nearly full"
          runbook: docs/operate/repair.md#the-disk-is-full
          description: >-
            Use a larger disk or a shorter retention, or delete topics.
      - alert: RaftlogReplicasOutOfService
        expr: sum by (cluster, broker) (ray_raftlog_out_of_service_replicas) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Replicas on broker {{ $labels.broker }} of cluster {{ $labels.cluster }} are out of service"
          runbook: docs/operate/repair.md#data-is-damaged
          description: >-
            They are damaged, lost or halted, and not repaired yet. `raftlog status --cluster '{{ $labels.cluster }}'`
            says why. A halted one waits for a newer release.
      - alert: RaftlogDataRepaired
        # What a broker repairs at its start is counted before the first scrape, so that series never increases.
        expr: >-
          sum by (cluster, broker) (increase(ray_raftlog_repairs_total[1h]) > 0
          or (ray_raftlog_repairs_total > 0 unless ray_raftlog_repairs_total offset 1h))
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "Damaged data on broker {{ $labels.broker }} of cluster {{ $labels.cluster }} was repaired"
          runbook: docs/operate/repair.md#data-is-damaged
          description: >-
            Check the disk: it will probably happen again.
      - alert: RaftlogSyncsSlow
        expr: histogram_quantile(0.99, sum by (cluster, broker, le) (rate(ray_raftlog_journal_sync_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of broker {{ $labels.broker }} of cluster {{ $labels.cluster }} syncs slowly"
          runbook: docs/operate/repair.md#writes-are-slow-or-leaders-keep-moving
          description: >-
            Every acknowledgement takes as long. Find what else uses the disk, or use a faster one.
      - alert: RaftlogProduceSlow
        expr: histogram_quantile(0.99, sum by (cluster, broker, le) (rate(ray_raftlog_produce_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Producers wait for broker {{ $labels.broker }} of cluster {{ $labels.cluster }}"
          runbook: docs/operate/repair.md#writes-are-slow-or-leaders-keep-moving
          description: >-
            The disks of a majority or the network are slow, or a broker is short of CPU: compare with
            RaftlogSyncsSlow and RaftlogEventLoopLate.
      - alert: RaftlogEventLoopLate
        # Each sample is the longest stall since the previous one. The window keeps a single stall visible.
        expr: max by (cluster, broker) (max_over_time(ray_raftlog_loop_delay_seconds[5m])) > 0.5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The event loop of broker {{ $labels.broker }} of cluster {{ $labels.cluster }} has stalled"
          runbook: docs/operate/repair.md#writes-are-slow-or-leaders-keep-moving
          description: >-
            The broker served nothing for over half a second, which delays writes and can lead to elections.
            Its log has the event loop_stalled. If this recurs, put less on its node, or add brokers.
      - alert: RaftlogLeadersMove
        expr: sum by (cluster) (increase(ray_raftlog_leaderships_lost_total[10m])) > 50
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Leaders of cluster {{ $labels.cluster }} keep moving"
          runbook: docs/operate/repair.md#writes-are-slow-or-leaders-keep-moving
          description: >-
            That is more than a restart explains. Look at the event loops, the syncs, the network between
            nodes, and `leader_lost` in the logs.
      - alert: RaftlogArchiveBehind
        expr: >-
          (min by (cluster) (ray_raftlog_archive_age_seconds and ray_raftlog_archive_cut_known == 1)
          or max by (cluster) (ray_raftlog_archive_age_seconds)) > 300
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The archive of cluster {{ $labels.cluster }} lacks the newest records"
          runbook: docs/operate/archive.md#the-object-store-is-unreachable
          description: >-
            They would be lost with the disks. `raftlog archive status --cluster '{{ $labels.cluster }}'` says how
            many seconds, and the log of the broker that leads the metadata says why.
      - alert: RaftlogArchiveLoses
        expr: >-
          max by (cluster) (ray_raftlog_archive_missing_objects) > 0
          or sum by (cluster) (increase(ray_raftlog_archive_rewritten_total[1h])) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The archive of cluster {{ $labels.cluster }} loses objects"
          runbook: docs/operate/archive.md#when-objects-are-damaged-or-gone
          description: >-
            Brokers write again what a disk still has. `raftlog archive status --cluster '{{ $labels.cluster }}'`
            names what was lost. Find out who removes objects there, such as a life-cycle rule.
      - alert: RaftlogGroupBehind
        expr: sum by (cluster, group, topic) (ray_raftlog_group_lag_records) > 1e6
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} does not keep up with topic {{ $labels.topic }}"
          runbook: docs/use/groups.md#my-consumer-is-slow
          description: >-
            Start more members, up to the number of partitions. Choose the number in the rule by what is late
            for you.
      - alert: RaftlogGroupStalled
        # The limit for a stopped group leaves room for a daily job. A processor that has finished has no limit.
        expr: >-
          max by (cluster, group) (ray_raftlog_group_stalled_seconds{presence="lost"}) > 240
          or max by (cluster, group) (ray_raftlog_group_stalled_seconds{presence="running"}) > 600
          or max by (cluster, group) (ray_raftlog_group_stalled_seconds{presence="stopped"}) > 25 * 3600
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} has left records unread for {{ $value | humanizeDuration }}"
          runbook: docs/develop/stuck.md#when-is-a-group-stalled
          description: >-
            Its consumers or workers were killed, have failed or hang.
            `raftlog groups describe GROUP --cluster '{{ $labels.cluster }}'` says which. Start them again, or delete
            the group if it is no longer needed.
      - alert: RaftlogProcessorWaiting
        expr: 'max by (cluster, group) (ray_raftlog_processor_state_seconds{state="waiting"}) > 240'
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The processor of group {{ $labels.group }} is waiting out failures"
          runbook: docs/develop/stuck.md#the-status-of-a-processor
          description: >-
            Its function keeps failing. `raftlog groups describe GROUP --cluster '{{ $labels.cluster }}'` shows the
            last error. Fix the cause, and the processor resumes by itself.
      - alert: RaftlogProcessorStuck
        expr: 'max by (cluster, group) (ray_raftlog_processor_state_seconds{state="stuck"}) > 240'
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The processor of group {{ $labels.group }} is stuck in a call"
          runbook: docs/develop/stuck.md#the-status-of-a-processor
          description: >-
            A call of its function does not return. `raftlog groups describe GROUP --cluster '{{ $labels.cluster }}'`
            names the worker and the record.
      - alert: RaftlogDeadLetters
        expr: sum by (cluster, topic, group) (ray_raftlog_dead_letters) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Tasks or records of {{ $labels.topic }} have failed for good{{ with $labels.group }} in group {{ . }}{{ end }}"
          runbook: docs/use/queues.md#single-tasks-and-dead-letters
          description: >-
            `raftlog dead-letters list TOPIC --cluster '{{ $labels.cluster }}'` says why; add `--from` for a custom
            dead-letter topic. Fix the cause, and retry them.
      - alert: RaftlogLateRecords
        # The metric covers the last five minutes, so one burst keeps it up for long enough.
        expr: sum by (cluster, group) (ray_raftlog_processor_recent_records{timing="late"}) >= 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} records of group {{ $labels.group }} have recently missed their windows"
          runbook: docs/process/windows.md#late-records
          description: >-
            `raftlog groups describe GROUP --cluster '{{ $labels.cluster }}'` says by how much they were late, and
            which lateness would have counted them.
      - alert: RaftlogRequestsRefused
        expr: 'sum by (cluster) (rate(ray_raftlog_request_errors_total{error="Busy"}[5m])) > 10'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Brokers of cluster {{ $labels.cluster }} refuse requests"
          runbook: docs/operate/repair.md#writes-are-slow-or-leaders-keep-moving
          description: >-
            Their buffers are full, and clients try again. Find what is slow: syncs, followers, or too few
            brokers.
      - alert: RaftlogTransactionsLeftOpen
        expr: sum by (cluster) (ray_raftlog_open_transactions) - sum by (cluster) (ray_raftlog_open_transactions offset 10m) > 100
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "Transactions of cluster {{ $labels.cluster }} are begun and not ended"
          runbook: docs/use/transactions.md#an-open-transaction-blocks-consumers
          description: >-
            Readers of committed records wait for them. `raftlog transactions list --cluster '{{ $labels.cluster }}'`
            shows them.
      - alert: RaftlogFailedLogins
        expr: sum by (cluster) (rate(ray_raftlog_failed_logins_total[5m])) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Many logins at cluster {{ $labels.cluster }} fail"
          runbook: docs/operate/security.md#audit
          description: >-
            Somebody guesses passwords, or a program has an old one. `login_failed` in the brokers' logs says
            from which address and as whom.
      - alert: RaftlogDeploymentDown
        # The median ignores the moments for which a program runs between its crashes.
        expr: >-
          max by (cluster, deployment) (ray_raftlog_deployment_wanted_replicas)
          > max by (cluster, deployment) (quantile_over_time(0.5, ray_raftlog_deployment_running_replicas[2m]))
        for: 4m
        labels: {severity: critical}
        annotations:
          summary: "Deployment {{ $labels.deployment }} has had too few replicas for five minutes"
          runbook: docs/process/deployments.md#is-a-deployment-running
          description: >-
            Its program keeps failing, is stalled, has no node to run on, or is held after a restore.
            `raftlog deployments describe NAME --cluster '{{ $labels.cluster }}'` shows the cause.
      - alert: RaftlogDeploymentRestarting
        # increase() extrapolates, so that three restarts can yield slightly more than 3.
        expr: sum by (cluster, deployment) (increase(ray_raftlog_deployment_restarts_total[15m])) > 3.5
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "Deployment {{ $labels.deployment }} was restarted more than three times in 15 minutes"
          runbook: docs/process/deployments.md#is-a-deployment-running
          description: >-
            `raftlog deployments describe NAME --cluster '{{ $labels.cluster }}'` shows the last failure, and
            `raftlog deployments logs NAME --previous --cluster '{{ $labels.cluster }}'` shows the output of the run
            before the current one.
      - alert: RaftlogDeploymentSupervisorDown
        expr: >-
          max by (cluster) (ray_raftlog_deployments) > 0
          unless max by (cluster) (ray_raftlog_deployment_supervisor_up) > 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "The deployments of cluster {{ $labels.cluster }} are not being supervised"
          runbook: docs/process/deployments.md#is-a-deployment-running
          description: >-
            Running programs continue, but none is restarted. The supervisor is down, or cannot reach the brokers or
            Ray's dashboard. `raftlog deployments list --cluster '{{ $labels.cluster }}'` reports the cause.
      - alert: RaftlogClusterFailing
        expr: >-
          max by (cluster) (ray_raftlog_health_failing) > 0
          unless on (cluster) ALERTS{alertname=~"RaftlogDown|RaftlogPartitionOffline|RaftlogStorageFault"}
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The health check reports that cluster {{ $labels.cluster }} is failing"
          runbook: docs/operate/monitor.md#is-the-cluster-healthy
          description: >-
            A broker's certificate has expired, the archive is far behind, or another cluster has taken the archive
            over. `raftlog health --cluster '{{ $labels.cluster }}'` says which, and what to do.
      - alert: RaftlogHealthProblem
        # The excluded kinds have rules of their own above. So do some, but not all, problems of the archive.
        expr: >-
          max by (cluster, kind) (ray_raftlog_health_problems{
          kind!~"archive|behind|controller|damaged|dead|deployment|disk|filling",
          kind!~"lag|late|lost|metadata|power|processor|room|stalled|unwritable"}) > 0
          or (max by (cluster, kind) (ray_raftlog_health_problems{kind="archive"}) > 0
          unless on (cluster) ALERTS{alertname=~"RaftlogArchiveBehind|RaftlogArchiveLoses|RaftlogPartitionOffline"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Cluster {{ $labels.cluster }} has a problem of the kind {{ $labels.kind }}"
          runbook: docs/operate/monitor.md#is-the-cluster-healthy
          description: >-
            `raftlog status --cluster '{{ $labels.cluster }}'` says what is wrong and what to do. Skipped records and
            wrong values in tables are reported until you run `raftlog acknowledge --cluster '{{ $labels.cluster }}'`.
      - alert: RaftlogHealthCheckFailing
        # The check cannot complete while the metadata or a coordinator has no leader, which has paged already.
        expr: >-
          min by (cluster) (ray_raftlog_health_check_age_seconds) > 600
          unless on (cluster) ALERTS{alertname=~"RaftlogDown|RaftlogPartitionOffline|RaftlogControllerDown"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The periodic health check of cluster {{ $labels.cluster }} does not complete"
          runbook: docs/operate/monitor.md#the-periodic-check
          description: >-
            New problems may go unnoticed. Run `raftlog health --cluster '{{ $labels.cluster }}'`, and look for "the
            periodic health check has failed" in the log of the metadata actor.
