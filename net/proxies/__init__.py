"""Servers in front of a cluster: the TCP gateway, the gRPC proxy, the v2 proxy and the DNS server.

They store no data and take no part in Raft.
"""
