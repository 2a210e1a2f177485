"""The HTTP/1.1 transport and handlers: health checks, metrics, CORS and WebSockets."""
