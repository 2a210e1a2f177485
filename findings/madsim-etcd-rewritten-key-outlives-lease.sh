#!/usr/bin/env bash
# Software: madsim-etcd-client 0.7.0, madsim 0.2.34
# Expected: A Rust program behaves the same against madsim's simulated etcd as against etcd: "If it looks like
#   etcd-client, acts like etcd-client, ...". A service that registers with a lease is removed after it dies and the
#   lease expires.
# Observed: The entry stays forever if the service wrote it more than once, for example to report its load. On the
#   second write, the simulator detaches the key from its old lease, which is also the new one. Separately, the
#   condition value != "taken" succeeds on a missing key in the simulator but fails in etcd (see
#   etcd-value-compare-fails-on-missing-key.sh).
# Impact: Code that waits for a dead service to disappear fails only in simulation. "Take the job unless it is taken"
#   works on a missing key only in simulation.
# Workaround: In simulation, delete an entry before rewriting it with the same lease. Compare the version with 0 to test
#   for a missing key.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
command -v cargo >/dev/null || cannot_run "cargo is not installed"
mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "services"
version = "0.1.0"
edition = "2021"

[dependencies]
madsim = "=0.2.34"
etcd-client = { package = "madsim-etcd-client", version = "=0.7.0" }
TOML
cat >src/main.rs <<'RUST'
use std::time::Duration;

use etcd_client::{Client, Compare, CompareOp, PutOptions, SimServer, Txn, TxnOp};
use madsim::{runtime::Runtime, time::sleep};

async fn services() {
    let client = Client::connect(["10.0.0.1:2379"], None).await.unwrap();
    let (mut kv, mut leases) = (client.kv_client(), client.lease_client());
    for writes in 1..=2 {
        let key = format!("service/{writes}");
        let lease = leases.grant(5, None).await.unwrap().id();
        for _ in 0..writes {
            let options = PutOptions::new().with_lease(lease);
            kv.put(key.clone(), "alive", Some(options)).await.unwrap();
        }
        sleep(Duration::from_secs(3600)).await;
        let left = kv.get(key, None).await.unwrap().kvs().len();
        print!("{} ", if left == 0 { "gone" } else { "alive" });
    }
    let free = Compare::value("job", CompareOp::NotEqual, "taken");
    let take = Txn::new().when([free]).and_then([TxnOp::put("job", "taken", None)]);
    println!("{}", if kv.txn(take).await.unwrap().succeeded() { "taken" } else { "left" });
}

fn main() {
    let runtime = Runtime::new();
    let server = runtime.create_node().ip("10.0.0.1".parse().unwrap()).build();
    let client = runtime.create_node().ip("10.0.0.2".parse().unwrap()).build();
    runtime.block_on(async move {
        server.spawn(async { SimServer::builder().serve("10.0.0.1:2379".parse().unwrap()).await.unwrap() });
        sleep(Duration::from_secs(1)).await;
        client.spawn(services()).await.unwrap();
    });
}
RUST
RUSTFLAGS="--cfg madsim" cargo build -q >log 2>&1 || cannot_run "madsim-etcd-client 0.7.0 cannot be built: $(grep -m 1 ^error log)"
seen=$("${CARGO_TARGET_DIR:-target}/debug/services") || true
echo "madsim-etcd-client 0.7.0 (key written once and key written twice, 1 hour after a 5 s lease; value != 'taken' on a missing key): $seen"
[ "$seen" = "gone alive taken" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: a key written twice with the same lease outlives the lease"
