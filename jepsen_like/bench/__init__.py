"""Side-by-side benchmarks against etcd, with the same host, disk and load generator in one run."""
