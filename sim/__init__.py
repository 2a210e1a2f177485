"""Deterministic simulation: a virtual clock, network and disks, driven by a seed and a fault schedule."""
