"""Parse etcd's flags, environment variables and configuration file into a ``MemberConfig``."""
