"""A client in the lifespan of a web application."""
