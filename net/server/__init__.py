"""The client-facing server: etcd's gRPC services and HTTP endpoints.

Services check a request and then propose or read. What an entry does belongs in ``core``, and the Raft loop
in ``replica``.
"""
