"""Protocol clients that workloads use: gRPC operations, the JSON gateway and the v2 API."""
