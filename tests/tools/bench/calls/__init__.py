"""The CPU time of calls between two processes, compared with NATS and grpcio."""
