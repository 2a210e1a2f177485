"""``tercet dns``: service discovery over DNS and HTTP, built on the public client API.

How members find each other at startup belongs in ``membership``.
"""
