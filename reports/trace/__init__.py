"""Renderers for Raft traces: text, SVG, CBOR and the view model of the player."""
