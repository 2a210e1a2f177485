"""Sans-IO protocols: HTTP/2, gRPC and peer frames.

These modules turn bytes into values and back. Connections belong in ``net``.
"""
