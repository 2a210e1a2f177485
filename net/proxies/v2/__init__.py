"""etcd's proxy mode: a stateless process that forwards v2 API requests to a cluster."""
