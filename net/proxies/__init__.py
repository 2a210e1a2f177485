"""Proxies in front of a cluster: TCP gateway, gRPC proxy and v2 proxy."""
