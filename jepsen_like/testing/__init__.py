"""Simulation testing for users' Trio code: find a failure, shrink it, report it and replay it."""
