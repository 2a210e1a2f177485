"""The client-facing server: etcd's gRPC services and HTTP endpoints."""
