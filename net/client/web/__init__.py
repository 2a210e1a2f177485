"""Web applications: ``lifespan`` retries a start, and ``web_worker`` ends a worker whose client is lost."""
