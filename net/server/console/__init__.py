"""The web console: an operator's view of the cluster, served at ``/ui``."""
