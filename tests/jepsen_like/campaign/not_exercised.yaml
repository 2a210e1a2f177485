# Why the runs recorded in exercised.json lack a flag, an RPC or a client method: each reason, with its items.

It prints text and exits: >
  --h --help --help-flags --version

It only sets other settings, and simulated members have no command line: >
  --config-file --debug --feature-gates --logger

It gives up durability, which the checkers require: >
  --unsafe-no-fsync

It needs a real process: >
  --memory-mlock

It signals a real process: lifespan

It sends no request: Client.metrics SyncClient.at

It runs when the workload remote-calls is imported, before the recording starts: presence remote

It writes with the os module, which a campaign does not simulate: >
  Client.save_snapshot

A campaign can reach it, but the recorded runs did not: >
  Attempt.lose QueueItem.fenced_call

A campaign's members retry a departure while they run; tests/net/membership/lifecycle calls it under faults: >
  Client.leave

Not exercised yet; members in a campaign start from a list of peers: >
  --discovery --discovery-cacert --discovery-cert --discovery-endpoints --discovery-fallback
  --discovery-insecure-skip-tls-verify --discovery-insecure-transport --discovery-key --discovery-password
  --discovery-proxy --discovery-srv --discovery-srv-name --discovery-token --discovery-user

A simulated network is trusted: --trusted-network

Not exercised yet; a campaign has no TLS: >
  --auto-tls --cert-file --cipher-suites --client-cert-allowed-cn --client-cert-allowed-hostname
  --client-cert-auth --client-cert-file --client-crl-file --client-key-file --key-file --peer-auto-tls
  --peer-cert-allowed-cn --peer-cert-allowed-hostname --peer-cert-file --peer-client-cert-auth
  --peer-client-cert-file --peer-client-key-file --peer-crl-file --peer-key-file
  --peer-skip-client-san-verification --peer-trusted-ca-file --self-signed-cert-validity --tls-dir
  --tls-max-version
  --tls-min-version --trusted-ca-file

Not exercised yet; a campaign has no v2 proxy: >
  --proxy --proxy-dial-timeout --proxy-failure-wait --proxy-read-timeout --proxy-refresh-interval
  --proxy-write-timeout

Not exercised yet; it affects only logs, metrics and traces: >
  --audit-log --distributed-tracing-address --distributed-tracing-instance-id
  --distributed-tracing-sampling-rate --distributed-tracing-service-name --enable-distributed-tracing
  --enable-log-rotation --listen-metrics-urls --log-format --log-outputs --log-rotation-config-json
  --metrics --trace --warning-apply-duration --warning-unary-request-duration

Not exercised yet: >
  --auto-compaction-mode --cors --enable-grpc-gateway --enable-ui --host-whitelist --initial-cluster-token
  --listen-client-http-urls --machine-call-timeout --max-apply-version --max-learners --max-txn-ops
  --reject-cross-origin --set-member-localaddr --socket-reuse-port /etcdserverpb.Maintenance/Downgrade
  /etcdserverpb.Maintenance/Hash /grpc.health.v1.Health/Check /grpc.health.v1.Health/List
  /grpc.health.v1.Health/Watch /grpc.reflection.v1.ServerReflection/ServerReflectionInfo
  /grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo /tercetpb.Traffic/Top QueueItem.check
  connect_sync SyncClient.mirror

It only raises TypeError: >
  Attempt.is_held SyncClient.serve SyncClient.spread SyncClient.work
