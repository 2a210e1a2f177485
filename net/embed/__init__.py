"""A member inside the user's process, and its client.

This is the only package that joins the public client to the server. Code that a remote client also needs
belongs in ``client``.
"""
