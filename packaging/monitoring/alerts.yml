# Alerts for a cluster that Prometheus scrapes as job "tercet". severity: page wakes somebody, ticket waits for the
# morning. The recipes that they name are in docs/recipes.md.

groups:
  - name: tercet
    rules:
      - alert: TercetWritesStopped
        expr: sum by (job) (up{job="tercet"}) < floor(count by (job) (up{job="tercet"}) / 2) + 1
        for: 30s
        labels: {severity: page}
        annotations:
          summary: Too few members answer; the cluster takes no writes.
          description: >-
            {{ $value }} members answer, which is no majority. Bring members back: start them again, look at their
            logs, at their machines and at the network between them. Nothing acknowledged is lost. Only if a majority is gone
            for good, restore a snapshot (recipe "Restore after a disaster").

      - alert: TercetNoLeader
        expr: etcd_server_has_leader{job="tercet"} == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} knows no leader."
          description: >-
            It refuses writes and linearizable reads. If it is the only one, it cannot reach the others: look at the
            network between the members' peer ports. If it is all of them, see TercetWritesStopped.

      - alert: TercetMemberDown
        expr: up{job="tercet"} == 0
        for: 3m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} does not answer."
          description: >-
            The others go on, with one loss less to spare; `tercet top` says how many. If it runs, its log says what it waits
            for. Start it again; if its machine or its disk is gone, replace it (recipe "Replace a dead member").

      - alert: TercetAlarmRaised
        expr: tercet_alarm_raised{job="tercet"} == 1
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has raised the alarm {{ $labels.alarm }}."
          description: >-
            NOSPACE: its database has reached the quota, and the cluster takes no more writes (recipe "Make room on a
            full disk"). CORRUPT: members hold different data, and the cluster rejects writes. Follow "Recovering from a
            CORRUPT alarm" in docs/operations.md.

      - alert: TercetDatabaseFilling
        expr: etcd_mvcc_db_total_size_in_bytes{job="tercet"} / etcd_server_quota_backend_bytes{job="tercet"} > 0.8
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has used {{ $value | humanizePercentage }} of its quota."
          description: >-
            At 100 % the cluster takes no more writes. Compact and defragment, or raise --quota-backend-bytes (recipe
            "Make room on a full disk").

      - alert: TercetLeaderMoves
        expr: max by (job) (increase(etcd_server_leader_changes_seen_total{job="tercet"}[15m])) >= 4
        labels: {severity: ticket}
        annotations:
          summary: The leader has changed {{ $value | humanize }} times within 15 minutes.
          description: >-
            Each change holds writes up for about a second. Usual causes: a disk that is too slow (TercetSlowDisk), a
            machine without CPU to spare, a network that loses packets. Over long distances raise --heartbeat-interval and
            --election-timeout.

      - alert: TercetSlowDisk
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le)
          (rate(etcd_disk_wal_fsync_duration_seconds_bucket{job="tercet"}[5m]))) > 0.1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} takes {{ $value | humanizeDuration }} to sync its log."
          description: >-
            Writes wait for it, and above a second the leader may change. Who else writes to that disk? Give the log one of
            its own (--wal-dir), or a faster one.

      - alert: TercetWritesFail
        expr: increase(etcd_server_proposals_failed_total{job="tercet"}[5m]) > 5
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanize }} writes through {{ $labels.instance }} failed within 5 minutes."
          description: >-
            They ran out of time: there was no leader, or no majority on whose disks they could be written. Look for other
            alerts at that time. The clients do not know whether their writes happened.

      - alert: TercetMemberBehind
        expr: >-
          max by (job) (etcd_server_proposals_committed_total{job="tercet"})
          - on (job) group_right () etcd_server_proposals_applied_total{job="tercet"} > 5000
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is {{ $value | humanize }} entries behind."
          description: >-
            Serializable reads from it are old, and it could not take over soon. Look at its disk and CPU. After a restart or
            a snapshot it catches up by itself.

      - alert: TercetFilesRunOut
        expr: process_open_fds{job="tercet"} / process_max_fds{job="tercet"} > 0.8
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of the files open that it may."
          description: >-
            Beyond the limit it accepts no more clients. Look for clients that open a connection for each request; raise
            LimitNOFILE in the unit of systemd, or ulimit -n.
