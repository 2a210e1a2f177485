"""What else a cluster is used for while a campaign reads and writes its keys: each use judges itself."""
