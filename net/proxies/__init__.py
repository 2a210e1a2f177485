"""Proxies in front of a cluster: TCP gateway, gRPC proxy and v2 proxy.

A proxy stores no data and runs no Raft node.
"""
