"""The subset of HTTP/2 (RFC 9113) and HPACK (RFC 7541) that a gRPC server needs, sans-IO."""
