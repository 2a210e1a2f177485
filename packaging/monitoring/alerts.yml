# Alerts for a cluster that Prometheus scrapes as job "tercet". Severity "page" needs immediate action; "ticket"
# can wait for working hours. docs/troubleshooting.md lists each alert, and links to its runbook.

groups:
  - name: tercet
    rules:
      - alert: TercetWritesStopped
        # Each member reports the health that `tercet top` shows, as far as it can see. One that is cut off sees
        # no quorum, so the alert fires only if no member sees one. Other alerts cover "alarm" and "split".
        expr: absent(tercet_cluster_state{job="tercet", state=~"healthy|degraded|alarm|split"})
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "No member sees a working quorum; writes fail or are very slow."
          description: >-
            `tercet top` shows the cause. Restart the failed members, and check their logs, disks and network.
            Acknowledged writes are safe. Only if a majority is permanently lost, run `tercetutl recover` on a
            survivor (runbook "Recover from a lost quorum").

      - alert: TercetClusterSplit
        expr: tercet_cluster_state{job="tercet", state="split"} == 1
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} is in contact with another incarnation of its cluster."
          description: >-
            Both may accept writes, and each may have some that the other lacks. The member's log names the peers.
            Decide which incarnation to keep, stop the members of the other one, and move their data aside
            (runbook "Two incarnations").

      - alert: TercetNoLeader
        expr: etcd_server_has_leader{job="tercet"} == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has no leader."
          description: >-
            The member cannot serve writes or linearizable reads. If only this member is affected, check its
            connectivity to the peer ports. If all members are affected, see TercetWritesStopped.

      - alert: TercetMemberDown
        expr: up{job="tercet"} == 0
        for: 3m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is down."
          description: >-
            Fault tolerance is reduced; check it with `tercet top`. If the process is running, check its log.
            Otherwise restart it. If its host or disk is lost, follow the runbook "Replace a dead member", or
            the runbook "Recover from a lost quorum" if a majority is lost. If its log reports damage, follow the
            runbook "Recover from a damaged backend".

      - alert: TercetVoterDoesNotCount
        expr: max by (job, member) (tercet_cluster_voter_counts{job="tercet"}) == 0
        for: 3m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.member }} does not count toward the fault tolerance."
          description: >-
            The voter is down, cut off from other voters, unfit, damaged, or does not keep up; `tercet top` shows which.
            Do not restart another member until it counts again.

      - alert: TercetAlarmRaised
        expr: tercet_alarm_raised{job="tercet"} == 1
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has an active {{ $labels.alarm }} alarm."
          description: >-
            The cluster rejects writes. NOSPACE: the database has reached its quota; follow
            the runbook "Recover from a NOSPACE alarm". CORRUPT: members have diverged; follow the runbook
            "Recover from a CORRUPT alarm".

      - alert: TercetMemberDamaged
        # A repair that needs no person ends this state sooner. A member that cannot start has no metrics.
        expr: tercet_storage_damaged{job="tercet"} == 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has a damaged database, and has not been replaced."
          description: >-
            It still votes, but it cannot start again with this data, so do not restart any member yet. `tercet top`
            shows why its repair waits (runbook "Recover from a damaged backend").

      - alert: TercetDamagedCopyKept
        expr: tercet_storage_kept_copy{job="tercet"} == 1 unless tercet_storage_damaged{job="tercet"} == 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} keeps damaged data in member.damaged."
          description: >-
            The member has found damage, and has joined again with new data. While the copy exists, further damage
            waits for a person. Check the host's disk and memory (runbook "Remove a kept copy").

      - alert: TercetScrubOverdue
        # `tercet top` uses the same limit. A damaged member runs no more scrubs.
        expr: >-
          time() - tercet_scrub_last_success_timestamp_seconds{job="tercet"}
          > 2 * (tercet_scrub_interval_seconds{job="tercet"} > 0) + 3600
          unless tercet_storage_damaged{job="tercet"} == 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has not completed a scrub for {{ $value | humanizeDuration }}."
          description: >-
            Damage to its database could stay hidden until its next start. Look for "failed to scrub the database"
            in its log (runbook "Find out why a scrub is overdue").

      - alert: TercetStateMachineUnavailable
        expr: max by (job, machine) (tercet_machine_unavailable{job="tercet"}) == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "No member can run the calls of the state machine {{ $labels.machine }}."
          description: >-
            Its calls fail and its timers wait; keys still work. Either its upgrade has failed, or no running voter has
            a class that can read its state. `tercetctl call` shows the reason. Deploy a corrected class or the previous one,
            or delete state that is no longer needed with `tercetctl machine delete`.

      - alert: TercetDatabaseFilling
        expr: etcd_mvcc_db_total_size_in_use_in_bytes{job="tercet"} / etcd_server_quota_backend_bytes{job="tercet"} > 0.8
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has used {{ $value | humanizePercentage }} of its quota."
          description: >-
            At 100%, the cluster rejects writes. Delete keys and compact, or raise --quota-backend-bytes (runbook
            "Recover from a NOSPACE alarm").

      - alert: TercetDiskTooSmall
        expr: >-
          tercet_disk_free_bytes{job="tercet", directory="data"}
          + ignoring (directory) etcd_mvcc_db_total_size_in_bytes{job="tercet"}
          < 3.5 * etcd_server_quota_backend_bytes{job="tercet"}
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "The disk of {{ $labels.instance }} has only {{ $value | humanize1024 }}B for its database."
          description: >-
            The member needs 3.5 times its quota to defragment by itself, and may be full before it reaches the
            quota. Remove other files, enlarge the disk, or lower --quota-backend-bytes (runbook "Make room on a small
            disk").

      - alert: TercetLeaderMoves
        expr: max by (job) (increase(etcd_server_leader_changes_seen_total{job="tercet"}[15m])) >= 4
        labels: {severity: ticket}
        annotations:
          summary: "The leader changed {{ $value | humanize }} times in 15 minutes."
          description: >-
            Each election blocks writes for about 1 s. Common causes are a slow disk (TercetSlowDisk), CPU starvation
            and packet loss. On high-latency links, raise --heartbeat-interval and --election-timeout.

      - alert: TercetSlowDisk
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le)
          (rate(etcd_disk_wal_fsync_duration_seconds_bucket{job="tercet"}[5m]))) > 0.1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "The p99 WAL fsync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}."
          description: >-
            Writes wait for fsync, and latencies above 1 s can cause a leader change. Check for other I/O on the disk,
            or move the WAL to a dedicated or faster disk with --wal-dir.

      - alert: TercetWritesFail
        expr: increase(etcd_server_proposals_failed_total{job="tercet"}[5m]) > 5
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanize }} writes through {{ $labels.instance }} failed in 5 minutes."
          description: >-
            The proposals timed out because there was no leader or a quorum could not persist them. Check for other
            alerts at the same time. The failed writes may still have been applied.

      - alert: TercetMemberBehind
        expr: >-
          max by (job) (etcd_server_proposals_committed_total{job="tercet"})
          - on (job) group_right () etcd_server_proposals_applied_total{job="tercet"} > 5000
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is {{ $value | humanize }} entries behind."
          description: >-
            Its serializable reads are stale, and it cannot take over as leader quickly. Check its disk and CPU. After
            a restart or a snapshot transfer, it catches up automatically.

      - alert: TercetFilesRunOut
        expr: process_open_fds{job="tercet"} / process_max_fds{job="tercet"} > 0.8
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors."
          description: >-
            At the limit, the member rejects new client connections. Look for clients that open a connection per
            request, or raise the limit with LimitNOFILE in the systemd unit or ulimit -n.

      - alert: TercetCertificateExpires
        expr: tercet_certificate_expiry_timestamp_seconds{job="tercet"} - time() < 30 * 86400
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "The --{{ $labels.flag }} of {{ $labels.instance }} expires within 30 days or is unusable."
          description: >-
            After it expires, new TLS connections fail, including those between members. Repeat your `tercet certs`
            command with `--renew` and copy the files; members reload them without a restart (runbook "Renew the
            certificates"). Renew the clients' certificates too, which members cannot monitor. If the files are
            unusable, `tercet top` shows the error. Repair them before you restart the member.

      - alert: TercetTimersSuspended
        expr: max by (job, machine) (tercet_machine_suspended_timers{job="tercet"}) > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "The state machine {{ $labels.machine }} has {{ $value }} suspended timers."
          description: >-
            Their commands kept failing, and do not run again by themselves. `tercetctl machine timers` shows the
            errors. Deploy a fix and run `tercetctl machine retry-timer`, or run `tercetctl machine cancel-timer`.

      - alert: TercetJobsFailed
        # The alerts on jobs use only the leader, because a disconnected member still reports jobs that have finished.
        # An update, the next period or on_failure can clear the state "failed" before any scrape sees it.
        expr: >-
          max by (job, machine, table) (tercet_jobs{job="tercet", state="failed"}
          and on (job, instance) etcd_server_is_leader == 1) > 0
          or max by (job, machine, table) (round(increase(tercet_job_attempts_total{job="tercet", outcome="failed"}[15m]))
          and on (job, instance) etcd_server_is_leader == 1) > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} jobs of {{ $labels.machine }}.{{ $labels.table }} have failed."
          description: >-
            `tercetctl machine jobs NAME FIELD --state failed` shows the errors. Fix the cause, and run
            `tercetctl machine retry-job NAME FIELD --state failed`. If no job is listed, it was retried, updated or
            removed within the last 15 minutes, and its error is in the worker's log.

      - alert: TercetJobsWithoutWorker
        expr: >-
          max by (job, machine, table) (tercet_job_unserved_labels{job="tercet"}
          and on (job, instance) etcd_server_is_leader == 1) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "No worker can take some ready jobs of {{ $labels.machine }}.{{ $labels.table }}."
          description: >-
            `tercetctl machine show NAME` lists their labels, and `tercetctl machine workers NAME FIELD` the workers.
            Start a worker with those labels and the active class. A worker cannot start while the database is full.

      - alert: TercetJobWaitsLong
        expr: >-
          max by (job, machine, table) (tercet_job_oldest_ready_seconds{job="tercet"}
          and on (job, instance) etcd_server_is_leader == 1) > 3600
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "A job of {{ $labels.machine }}.{{ $labels.table }} has waited for {{ $value | humanizeDuration }}."
          description: >-
            `tercetctl machine jobs NAME FIELD --state ready` shows what each job waits for, and
            `tercetctl machine jobs NAME FIELD --prefix KEY` explains one. For a slot or a worker, add workers.
            For a group, look up the job that is ahead. For a rate, deploy a higher one. End a pause with
            `tercetctl machine resume-jobs NAME FIELD`, or with `tercetctl machine resume-jobs NAME FIELD --group GROUP`.

      - alert: TercetJobRunsLong
        expr: >-
          max by (job, machine, table) (tercet_job_oldest_running_seconds{job="tercet"}
          and on (job, instance) etcd_server_is_leader == 1) > 3600
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "A job of {{ $labels.machine }}.{{ $labels.table }} has run for {{ $value | humanizeDuration }}."
          description: >-
            Its task may hang. `tercetctl machine jobs NAME FIELD --state running` shows its key and its node.
            `tercetctl machine retry-job NAME FIELD KEY --state running` cancels the task, and runs the job again.
            Restart that worker if the cancelled task keeps its slot.
            Give the task a timeout. Raise this threshold if such a duration is normal.

      - alert: TercetBackupMissing
        expr: >-
          time() - max by (job) (tercet_backup_last_success_timestamp_seconds{job="tercet-backup"}) > 3 * 3600
          or absent(tercet_backup_last_success_timestamp_seconds{job="tercet-backup"})
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "No host reports a successful backup in the last 3 hours."
          description: >-
            A restore would lose all writes since the last backup. Check `journalctl -u tercet-backup`, the timer, and
            that the node exporter reads /var/cache/tercet-backup (runbook "Schedule backups").

      - alert: TercetBackupHistoryShrinks
        expr: >-
          tercet_backup_snapshots{job="tercet-backup"}
          < max_over_time(tercet_backup_snapshots{job="tercet-backup"}[7d]) / 2
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} snapshots, less than half of its peak in the last week."
          description: >-
            A restore can no longer go back as far. `journalctl -u tercet-backup` lists the snapshots that were deleted
            to make room. Enlarge the disk, or give the backups their own volume (runbook "Keep backups").
