"""Production implementations of the ports in ``net/world.py``."""
