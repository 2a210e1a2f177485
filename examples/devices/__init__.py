"""The agents of ``fleet.py``, and their protocol. Nothing here uses Tercet."""
