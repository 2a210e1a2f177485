"""The CPU time of each public feature on each interface, compared with etcd's clients and tools."""
