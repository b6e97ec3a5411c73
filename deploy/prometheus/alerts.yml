# Critical alerts should page an operator; warnings need attention the same day. Each has a runbook
# section in docs/troubleshooting.md. Some depend on the recording rules in rules.yml.
groups:
  - name: quorate
    rules:
      - alert: QuorateNodeDown
        expr: >-
          up{job="quorate"} == 0
          unless on (job, instance) instance:quorate_in_maintenance:info
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $labels.instance }} is down
          description: >-
            Prometheus has not been able to scrape the node for a minute. Shards with a replica on
            it are one failure closer to losing quorum.
          runbook: "docs/troubleshooting.md#quoratenodedown"
      - alert: QuorateNodeNotReady
        expr: >-
          quorate_ready == 0
          unless on (job, instance) instance:quorate_in_maintenance:info
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.instance }} is not ready
          description: >-
            The node is running but has not been ready for five minutes. It is bootstrapping,
            starting or draining, or its storage failed to open.
          runbook: "docs/troubleshooting.md#quoratenodenotready"
      - alert: QuorateStalled
        expr: >-
          quorate_live == 0
          unless on (job, instance) instance:quorate_in_maintenance:info
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $labels.instance }} is stalled
          description: >-
            The liveness check has failed for 30 seconds. It fails when an event loop or a disk
            write makes no progress for five seconds.
          runbook: "docs/troubleshooting.md#quoratestalled"
      - alert: QuorateShardWithoutLeader
        expr: >-
          quorate_groups_without_leader > 0
          unless on (job, instance) instance:quorate_in_maintenance:info
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $labels.instance }} reports {{ $value }} groups without a leader
          description: >-
            The node has seen no leader for these groups for a minute. Unless only this node is
            partitioned, they cannot serve writes or linearizable reads.
          runbook: "docs/troubleshooting.md#quorateshardwithoutleader"
      - alert: QuoratePeerUnreachable
        expr: >-
          quorate_peer_connected == 0
          unless on (job, peer) quorate_node_maintenance == 1
          unless on (job, instance) instance:quorate_in_maintenance:info
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.instance }} cannot reach node {{ $labels.peer }}
          description: >-
            A shard with three replicas keeps serving, but another failure would cost it its quorum.
            Writes are under-replicated in the meantime.
          runbook: "docs/troubleshooting.md#quoratepeerunreachable"
      - alert: QuoratePartialPartition
        expr: max_over_time(quorate_peer_link_cut[2m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            The link between {{ $labels.instance }} and node {{ $labels.peer }} is cut or unreliable
          description: >-
            Other nodes reach both, so no repair starts. Leaders that are not pinned move away from
            both ends until the link is stable.
          runbook: "docs/troubleshooting.md#quoratepartialpartition"
      - alert: QuorateFollowerBehind
        expr: quorate_replication_lag_entries > 10000
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            A follower is {{ $value }} entries behind {{ $labels.instance }}
          description: >-
            A follower of a shard led by this node is not catching up. Until it does, the shard has
            one fewer replica that can become leader.
          runbook: "docs/troubleshooting.md#quoratefollowerbehind"
      - alert: QuorateReplicaDamaged
        expr: quorate_replicas_damaged > 0
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $value }} replicas on {{ $labels.instance }} are damaged
          description: >-
            Their stored data is corrupt or inconsistent with the log. They serve at most the keys
            that they can still read, until they are repaired.
          runbook: "docs/troubleshooting.md#quoratereplicadamaged"
      - alert: QuorateZoneRisk
        expr: max without (instance) (quorate_groups_at_zone_risk) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $value }} groups would not survive the loss of a zone
          description: >-
            The cluster spans several zones, but these groups need one of them for a
            quorum. kvctl status names the zone, the groups and what blocks the fix.
          runbook: "docs/troubleshooting.md#quoratezonerisk"
      - alert: QuorateShardOversized
        expr: max without (instance) (quorate_sharding_problems{kind="oversized_shard"}) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: >-
            A shard stays above its size limit
          description: >-
            It cannot be split, or splits do not keep up with its growth. Its moves and repairs
            take longer as it grows. kvctl status names the shard and the cause.
          runbook: "docs/troubleshooting.md#quorateshardoversized"
      - alert: QuorateLoadUneven
        expr: max without (instance) (quorate_sharding_problems{kind="uneven_load"}) > 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: >-
            A node serves much more than its share of the requests
          description: >-
            No split or move would spread the load, so more nodes would not relieve this one.
            kvctl status names the node and the cause.
          runbook: "docs/troubleshooting.md#quorateloaduneven"
      - alert: QuorateShardLimit
        expr: max without (instance) (quorate_sharding_problems{kind="shard_limit"}) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            The cluster is near its limit of shards
          description: >-
            At the limit, shards no longer split and no keyspace can be created.
          runbook: "docs/troubleshooting.md#quorateshardlimit"
      - alert: QuorateKeyspaceQuota
        expr: >-
          sum without (instance) (quorate_keyspace_bytes)
          / (max without (instance) (quorate_keyspace_quota_bytes) > 0) > 0.9
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: >-
            Keyspace {{ $labels.keyspace }} has used over 90% of its quota
          description: >-
            At the quota, it rejects all writes except deletes. Delete keys or raise
            the quota.
          runbook: "docs/troubleshooting.md#quoratekeyspacequota"
      - alert: QuorateIdempotencyKeysFilling
        expr: quorate_idempotency_used_percent >= 90
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: >-
            A shard led by {{ $labels.instance }} has little room for idempotency keys
          description: >-
            At the limit, it refuses writes with a new idempotency key. kvctl status names
            the shard and the limit.
          runbook: "docs/troubleshooting.md#quorateidempotencykeysfilling"
      - alert: QuorateDiskLow
        expr: quorate_disk_level == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.instance }} is low on disk space and rejects new values
          description: >-
            Free space is below the reserve. Shards that this node leads, or that need it for a
            majority, accept deletes but reject new values with DISK_FULL. Leaders move to other nodes.
          runbook: "docs/troubleshooting.md#quoratedisklow"
      - alert: QuorateDiskCritical
        expr: quorate_disk_level == 2
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $labels.instance }} is out of disk space and rejects all writes
          description: >-
            Free space is below a quarter of the reserve. The node rejects all writes and does not
            acknowledge log entries.
          runbook: "docs/troubleshooting.md#quoratediskcritical"
      - alert: QuorateDiskFilling
        expr: >-
          predict_linear(quorate_disk_free_bytes[1h], 4 * 3600) < 0 and
          quorate_disk_level == 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: >-
            The disk of {{ $labels.instance }} will be full within four hours
          description: >-
            This is extrapolated from the last hour. The node starts rejecting writes earlier, when
            free space falls below the reserve.
          runbook: "docs/troubleshooting.md#quoratediskfilling"
      - alert: QuorateFsyncSlow
        expr: instance:quorate_fsync_seconds:p99_5m > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            p99 fsync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}
          description: >-
            Every write waits for an fsync on a majority of its replicas, so slow syncs increase
            write latency.
          runbook: "docs/troubleshooting.md#quoratefsyncslow"
      - alert: QuorateDiskSlow
        expr: max_over_time(quorate_disk_slow[2m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            The disk of {{ $labels.instance }} is much slower than those of the other nodes
          description: >-
            Leaders move to other nodes until it recovers. If another node fails meanwhile, writes
            may have to wait for this disk.
          runbook: "docs/troubleshooting.md#quoratediskslow"
      - alert: QuorateNodeSlow
        expr: >-
          max_over_time(quorate_node_slow[2m]) > 0
          unless max_over_time(quorate_disk_slow[10m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.instance }} is much slower than the other nodes, or freezes repeatedly
          description: >-
            Leaders avoid it until it has been stable for a while. kvctl status and its log name
            the cause. If another node fails meanwhile, requests may have to wait for this one.
          runbook: "docs/troubleshooting.md#quoratenodeslow"
      - alert: QuorateClockOffset
        expr: abs(quorate_clock_offset_seconds) > 0.5
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: >-
            The clocks of node {{ $labels.peer }} and {{ $labels.instance }} differ by {{ $value }}
            s
          description: >-
            No data is at risk and writes continue, because log time follows the median clock.
            Session expiry and displayed timestamps may be inaccurate.
          runbook: "docs/troubleshooting.md#quorateclockoffset"
      - alert: QuorateManyElections
        expr: >-
          sum by (job) (increase(quorate_elections_total[10m])) > 3 * max by (job)
          (quorate_groups)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $value | humanize }} elections within ten minutes
          description: >-
            There were more than three elections per group. Likely causes are a slow disk, an
            overloaded machine or packet loss.
          runbook: "docs/troubleshooting.md#quoratemanyelections"
      - alert: QuorateRequestsFail
        expr: job:quorate_requests_failed:ratio_rate5m > 0.01
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $value | humanizePercentage }} of requests are failing
          description: >-
            More than 1% of requests fail with a server-side error. Clients retry most of them.
          runbook: "docs/troubleshooting.md#quoraterequestsfail"
      - alert: QuorateOverloadShed
        expr: >-
          sum by (job, instance, reason) (rate(quorate_shed_total{
          reason!~"delta|disk|.*connections|open files|streams|user limit|watches"}[5m])) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.instance }} is shedding {{ $value | humanize }} requests per second ({{
            $labels.reason }})
          description: >-
            The node is overloaded. Rejected requests are not applied, and clients retry them later.
            The setting of this limit:
            {{ with printf "quorate_shed_setting{reason=%q}" $labels.reason | query -}}
            {{ . | first | label "setting" }}{{ else }}unknown{{ end }}.
          runbook: "docs/troubleshooting.md#quorateoverloadshed"
      - alert: QuorateLimitReached
        expr: >-
          increase(quorate_shed_total{
          reason=~".*connections|open files|streams|user limit|watches"}[2m])
          * on (job, instance, reason) group_left (setting) quorate_shed_setting > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.instance }} keeps refusing requests at its limit ({{ $labels.reason }})
          description: >-
            Raise the limit, or spread the clients over more nodes. Its setting:
            {{ $labels.setting }}.
          runbook: "docs/troubleshooting.md#quoratelimitreached"
      - alert: QuorateDeltaFull
        expr: >-
          sum by (job, instance) (rate(quorate_shed_total{reason="delta"}[5m])) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.instance }} is rejecting writes until checkpoints catch up
          description: >-
            Writes are applied faster than they are checkpointed. The disk is too slow for the load,
            or the memory budget (--memory) is too small.
          runbook: "docs/troubleshooting.md#quoratedeltafull"
      - alert: QuorateTermJumped
        expr: quorate_term_jumps_total > 0
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $labels.instance }} saw an implausibly large jump in a Raft term
          description: >-
            The sender was accepted as a peer, so the cause is a bug or a message forged by someone
            who has the cluster secret.
          runbook: "docs/troubleshooting.md#quoratetermjumped"
      - alert: QuorateStrangers
        expr: rate(quorate_peer_calls_unproven_total[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            Peer authentication is failing on {{ $labels.instance }}
          description: >-
            The callers cannot read or change anything. Either a node has the wrong secret, or
            another program is connecting to the peer port.
          runbook: "docs/troubleshooting.md#quoratestrangers"
      - alert: QuorateCertificateExpires
        expr: quorate_certificate_expiry_seconds - time() < 14 * 86400
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.file }} on {{ $labels.instance }} expires within two weeks
          description: >-
            Established connections are also closed when their certificate expires.
          runbook: "docs/troubleshooting.md#quoratecertificateexpires"
      - alert: QuorateAuditIncomplete
        expr: increase(quorate_audit_missed_total[5m]) > 0
        labels:
          severity: critical
        annotations:
          summary: >-
            The audit log on {{ $labels.instance }} cannot keep up
          description: >-
            Requests are served without an audit record or rejected, depending on audit-full.
          runbook: "docs/troubleshooting.md#quorateauditincomplete"
      - alert: QuorateAuthUnconfirmed
        expr: rate(quorate_auth_unconfirmed_total[5m]) > 0
        for: 6m
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $labels.instance }} is rejecting requests because its auth lease expired
          description: >-
            The node has not reached a majority of the meta group within auth-lease.
          runbook: "docs/troubleshooting.md#quorateauthunconfirmed"
      - alert: QuorateOldIntent
        expr: quorate_txn_oldest_intent_seconds > 10
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: >-
            A prepared transaction is blocking keys on {{ $labels.instance }}
          description: >-
            Reads and writes of its keys fail with KEY_LOCKED. Usually the shard of its anchor key
            has no reachable majority.
          runbook: "docs/troubleshooting.md#quorateoldintent"
      - alert: QuorateTransactionsAbort
        expr: >-
          sum by (job, instance) (rate(quorate_txn_aborts_total[5m])) > 1
          + sum by (job, instance) (rate(quorate_txn_commits_total{path="cross_shard"}[5m]))
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            Most transaction attempts on {{ $labels.instance }} abort
          description: >-
            Aborted attempts change nothing, but their retries add load and latency.
          runbook: "docs/troubleshooting.md#quoratetransactionsabort"
      - alert: QuorateExpiryLag
        expr: quorate_expiry_lag_seconds > 10
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            Keys on {{ $labels.instance }} outlive their deadlines
          description: >-
            A key stays readable until the leader of its shard has deleted it.
          runbook: "docs/troubleshooting.md#quorateexpirylag"
      - alert: QuorateLogTimeAhead
        expr: quorate_log_time_ahead_seconds > 0 or rate(quorate_after_ignored_total[2m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.instance }} sees a log time that is far ahead of the clocks
          description: >-
            Transactions across shards may fail with TIME_AHEAD, and log times may not follow the
            order of a client's writes.
          runbook: "docs/troubleshooting.md#quoratelogtimeahead"
      - alert: QuorateJournalFilling
        expr: quorate_journal_bytes / quorate_journal_limit_bytes > 0.8
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: >-
            The CRDT journals on {{ $labels.instance }} are almost full
          description: >-
            At journal-bytes, the node rejects updates with JOURNAL_FULL.
          runbook: "docs/troubleshooting.md#quoratejournalfilling"
      - alert: QuorateUpdatesUnsettled
        expr: quorate_journal_oldest_seconds > 60
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            CRDT updates on {{ $labels.instance }} are not settling
          description: >-
            This node may have their only copy.
          runbook: "docs/troubleshooting.md#quorateupdatesunsettled"
      - alert: QuorateEscrowOverspent
        expr: >-
          sum by (job) (quorate_escrow_overspends)
          > max_over_time(sum by (job) (quorate_escrow_overspends)[1h:1m] offset 30m)
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: >-
            A bounded counter has spent rights twice
          description: >-
            Its value may be below zero.
          runbook: "docs/troubleshooting.md#quorateescrowoverspent"
      - alert: QuorateHistoryTrimmedEarly
        expr: rate(quorate_history_early_trims_total[5m]) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.instance }} drops changes before their retention ends
          description: >-
            Slow watchers and reads in the past fail with COMPACTED sooner than planned.
          runbook: "docs/troubleshooting.md#quoratehistorytrimmedearly"
      - alert: QuorateWatchLag
        expr: quorate_watch_lag_seconds > 60
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            A watcher on {{ $labels.instance }} is behind
          description: >-
            It fails with COMPACTED once its position is no longer retained.
          runbook: "docs/troubleshooting.md#quoratewatchlag"
      - alert: QuorateLeaseExpiryLag
        expr: quorate_lease_expiry_lag_seconds > 10
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: >-
            Leases on {{ $labels.instance }} outlive their deadlines
          description: >-
            Their keys remain, and their locks do not pass to the next waiter.
          runbook: "docs/troubleshooting.md#quorateleaseexpirylag"
      - alert: QuorateBackgroundTaskFailing
        expr: rate(quorate_background_failures_total[2m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            The task {{ $labels.task }} keeps failing on {{ $labels.instance }}
          description: >-
            The node logs the cause as "background task: failed".
          runbook: "docs/troubleshooting.md#quoratebackgroundtaskfailing"
      - alert: QuorateBackupOld
        expr: >-
          time() - max without (instance) (quorate_backup_last_timestamp_seconds) > 26 * 3600
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            The last backup of keyspace {{ $labels.keyspace }} is over 26 hours old
          description: >-
            A restore would lose all writes since then.
          runbook: "docs/troubleshooting.md#quoratebackupold"
      - alert: QuorateBackupGap
        expr: >-
          max without (instance) (quorate_protection_gap{kind=~"hold_overrun|backup_gap"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: >-
            A backup or mirror has missed changes of keyspace {{ $labels.keyspace }}
          description: >-
            Some of its past states cannot be restored.
          runbook: "docs/troubleshooting.md#quoratebackupgap"
      - alert: QuorateKeyspaceLeftOut
        expr: >-
          max without (instance) (quorate_protection_gap{kind=~"not_backed_up|not_mirrored"}) > 0
        for: 90m
        labels:
          severity: warning
        annotations:
          summary: >-
            Backups or mirrors leave out keyspace {{ $labels.keyspace }} ({{ $labels.kind }})
          description: >-
            A restore or promotion would bring back only the other keyspaces.
          runbook: "docs/troubleshooting.md#quoratekeyspaceleftout"
      - alert: QuorateMirrorLag
        expr: >-
          min without (instance) (quorate_mirror_lag_seconds) > 60
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            Standby keyspace {{ $labels.keyspace }} is over a minute behind its source
          description: >-
            A promotion would lose the writes that it has not received.
          runbook: "docs/troubleshooting.md#quoratemirrorlag"
      # Modes: 0 active, 1 read-only, 2 standby, 3 promoting, 4 restoring.
      - alert: QuorateKeyspaceInactive
        expr: >-
          (min without (instance) (quorate_keyspace_mode) != 0 != 2)
          unless (
            min without (instance) (quorate_keyspace_mode) == 4
            and ignoring (keyspace)
            sum without (instance) (rate(quorate_imported_rows_total[5m])) > 0
          )
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: >-
            Keyspace {{ $labels.keyspace }} has rejected writes for 15 minutes
          description: >-
            It is read-only, or a restore, switchover or promotion has stopped halfway.
          runbook: "docs/troubleshooting.md#quoratekeyspaceinactive"
