"""The gRPC transport of the client listener: connections, output flushing and metrics."""
