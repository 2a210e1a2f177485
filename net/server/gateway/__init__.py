"""The JSON gateway to the gRPC services, compatible with etcd's grpc-gateway."""
