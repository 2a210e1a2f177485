"""Run campaigns against real processes: Tercet, etcd, or any server with etcd's flags."""
