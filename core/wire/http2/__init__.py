"""Sans-I/O HTTP/2 (RFC 9113) and HPACK (RFC 7541), as far as a gRPC server needs them."""
