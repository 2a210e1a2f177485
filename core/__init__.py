"""The pure core: state transitions with no clock, randomness or I/O."""

__all__ = ["__version__"]

__version__ = "0.1.0"
