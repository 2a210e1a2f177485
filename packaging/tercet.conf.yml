# Member configuration for --config-file or ETCD_CONFIG_FILE, in the format of etcd's etcd.conf.yml.
# When this file is used, flags and other ETCD_* variables are ignored. TERCET_SECRET still applies.
name: default
data-dir: /var/lib/tercet/default.etcd
# All members, such as n1=10.0.0.1,n2=10.0.0.2,n3=10.0.0.3.
# Beyond loopback, a new cluster waits for a `touch` command, which the log of the first member shows.
peers: default=localhost
# Give each cluster its own token.
initial-cluster-token: etcd-cluster
# The directory with ca.crt, NAME.crt and NAME.key from `tercet certs`. Empty: no TLS.
tls-dir:
# Metrics and health checks, without TLS. For a Prometheus on another host, use http://0.0.0.0:2381.
listen-metrics-urls: http://127.0.0.1:2381
heartbeat-interval: 100
election-timeout: 1000
quota-backend-bytes: 0
auto-compaction-retention: 1h
log-level: info
