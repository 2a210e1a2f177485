"""Mutation testing of the product. ``command.py`` is the entry point."""
