"""``tercet grpc-proxy``: a gRPC server that forwards every call to a cluster, optionally under a
namespace.
"""
