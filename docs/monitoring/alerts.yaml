# Alert rules for Prometheus: something that an administrator should look at, and what to do.
# docs/OPERATIONS.md describes the metrics. Change "pgraft" in the first two rules to the name of your job.
groups:
  - name: pgraft
    rules:
      - alert: PgraftNodeDown
        expr: up{job="pgraft"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The pgraft node {{ $labels.instance }} does not answer.
          description: Start the server or the node, or repair the network. The cluster works as long as a majority of the members runs.

      - alert: PgraftMajorityDown
        expr: count(up{job="pgraft"} == 0) * 2 >= count(up{job="pgraft"})
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: At least half of the pgraft nodes do not answer, so changes and current reads fail.
          description: Start the servers, or repair the network. If a majority of them is lost, see "After the loss of a majority" in docs/OPERATIONS.md, or with failover docs/EMERGENCIES.md.

      - alert: PgraftNoLeader
        expr: etcd_server_has_leader == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: The pgraft node {{ $labels.instance }} knows no leader, so changes and current reads fail.
          description: Start the members that are down, or repair the network between the members.

      - alert: PgraftMemberUnreachable
        expr: pgraft_peer_connected == 0 and on (instance) etcd_server_is_leader == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The leader cannot reach the pgraft node {{ $labels.peer }}.
          description: Start the node, or repair its network. If the server is lost, remove the member and add a new one.

      - alert: PgraftLeaderChangesOften
        expr: increase(etcd_server_leader_changes_seen_total[15m]) > 3
        labels: { severity: warning }
        annotations:
          summary: The leader of the pgraft cluster changes often.
          description: Look for a slow disk, an overloaded processor or lost connections on the servers. If they are far apart, increase election_timeout on all of them.

      - alert: PgraftFollowerBehind
        expr: pgraft_follower_lag_entries > 5000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The pgraft node {{ $labels.peer }} is {{ $value }} log entries behind the leader.
          description: It catches up by itself. If the number grows, its disk or its network is too slow.

      - alert: PgraftRequestsFail
        expr: |
          sum by (instance) (rate(pgraft_requests_failed_total[5m]))
            > 0.01 * sum by (instance) (rate(pgraft_request_duration_seconds_count[5m]))
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: More than 1 % of the requests to the pgraft node {{ $labels.instance }} fail.
          description: See the other alerts, and the log of the node.

      - alert: PgraftDiskSlow
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The disk of the pgraft node {{ $labels.instance }} is slow. Some writes take {{ $value | humanizeDuration }}.
          description: Put the data directory on a faster disk, or find out which program uses this one.

      - alert: PgraftDiskNearlyFull
        expr: pgraft_disk_free_bytes < 1073741824
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The disk of the pgraft node {{ $labels.instance }} has only {{ $value | humanize1024 }}B of free space.
          description: Delete other files on this disk, or enlarge it. A node with a full disk confirms no changes.

      - alert: PgraftQuotaNearlyReached
        expr: etcd_mvcc_db_total_size_in_use_in_bytes > 0.9 * etcd_server_quota_backend_bytes
        labels: { severity: warning }
        annotations:
          summary: The data of the pgraft node {{ $labels.instance }} have almost the size in quota_backend_bytes.
          description: Delete keys and compact the history, or raise the quota. Keys cannot be written when the quota is reached.

      - alert: PgraftNoSpace
        expr: etcd_debugging_server_alarms{alarm_type="NOSPACE"} == 1
        labels: { severity: critical }
        annotations:
          summary: The pgraft node {{ $labels.instance }} refuses to write keys, because the data have exceeded quota_backend_bytes.
          description: Delete keys and compact the history, or raise the quota. Then run "etcdctl alarm disarm" or "pgraft machine remove alarm-nospace".

      - alert: PgraftCertificateExpires
        expr: pgraft_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: The certificate of the pgraft node {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          description: Run "pgraft cert renew", and copy the certificate to this node. The date can also be that of its authority.

  # For pgraft run. Each cluster needs its own job.
  - name: pgraft-failover
    rules:
      - alert: PgraftNoPrimary
        expr: |
          count by (job) (pgraft_failover_open) unless on (job)
            (pgraft_failover_open == 1 and on (job, instance) pgraft_failover_role{role=~"primary|abandoned"} == 1)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: No PostgreSQL server of {{ $labels.job }} takes commits.
          description: Run "pgraft failover status" on a server. It names the reason.

      - alert: PgraftQuorumLost
        expr: pgraft_failover_open == 0 and on (job, instance) pgraft_failover_role{role="primary"} == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: The primary {{ $labels.instance }} refuses clients, because too few standbys answer or its disk hangs.
          description: Start the standbys, or repair the network. If they are gone for good, see "When no server is promoted" in docs/FAILOVER.md.

      - alert: PgraftCommitsOnOneDisk
        expr: pgraft_failover_standbys_needed == 0 and on (job, instance) pgraft_failover_role{role="primary"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The primary {{ $labels.instance }} takes commits without a standby, so no server can take over from it.
          description: Start the other voter, or add a server.

      - alert: PgraftStandbyDetached
        expr: |
          pgraft_failover_open unless on (job, instance) pgraft_failover_lag_bytes
            unless on (job, instance) pgraft_failover_role{role="abandoned"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The PostgreSQL server {{ $labels.instance }} does not hear from a primary, so its data get old.
          description: Run "pgraft failover status" on this server, and see its note and its log. It must reach the gate of the primary.

      - alert: PgraftStandbyBehind
        expr: pgraft_failover_lag_bytes > 16 * 1024 * 1024 unless on (job, instance) pgraft_failover_delay_seconds
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The standby {{ $labels.instance }} has not replayed {{ $value | humanize1024 }}B of WAL.
          description: Its reads are old, and a failover to it would be slow. Look for a slow disk or network, and for a paused replay.

      - alert: PgraftServerUnfit
        expr: pgraft_failover_fit == 0 unless on (job, instance) pgraft_failover_role{role="abandoned"} == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The PostgreSQL server {{ $labels.instance }} is not fit to be the primary. It has not caught up, or lacks something that the primary has.
          description: Run "pgraft failover status", and see the note of this server and its log. Replace no other disk meanwhile.

      - alert: PgraftArchiveBehind
        expr: pgraft_failover_archive_delay_seconds > 300
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: WAL of {{ $labels.instance }} has waited {{ $value | humanizeDuration }} for the archiver.
          description: See the errors of archive_command in the log of this server. Until it works, backups lack the latest commits, and pg_wal grows.

      - alert: PgraftArchiveLeadsElsewhere
        expr: pgraft_failover_archive_leads_elsewhere == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: The server {{ $labels.instance }} reports that a recovery from the WAL archive would not reach the primary's timeline.
          description: A restored backup can lack commits without an error. Run "pgraft failover status", and see the note of this server.

      - alert: PgraftCommitsRemoved
        expr: pgraft_failover_removed_wal == 1
        labels: { severity: critical }
        annotations:
          summary: A rewind of {{ $labels.instance }} has removed commits that a quorum had confirmed.
          description: Run "pgraft failover status" to see the folder with their WAL. Remove the folder when you no longer need it.

      - alert: PgraftFailoverPaused
        expr: max by (job) (pgraft_failover_paused) == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: The automatic failover of {{ $labels.job }} is paused.
          description: Run "pgraft failover resume" when your work is done.

      - alert: PgraftPrimaryChanged
        expr: max by (job) (pgraft_failover_epoch) > (max by (job) (pgraft_failover_epoch offset 10m) > 0)
        labels: { severity: info }
        annotations:
          summary: A failover, a switchover or a restart of the primary has happened in {{ $labels.job }}.
          description: If nobody has planned it, see the log of the former primary.
