"""Small modules that import nothing else from ``net``."""
