"""Prepare a member's state before it runs: recover its data directory, restore one, or migrate etcd's.

This code contacts no other member. Deciding which cluster a node is part of belongs in ``membership``.
"""
