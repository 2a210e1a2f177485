"""The flags, variables and file of etcd, made into one ``MemberConfig``."""
