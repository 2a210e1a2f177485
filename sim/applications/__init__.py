"""Support for applications that were not written for Tercet."""
