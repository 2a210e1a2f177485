"""Run a program that refuses to run as root, such as PostgreSQL."""

from __future__ import annotations

import os

#: The start of its command. Under root, it runs in a user namespace with another user ID.
AS_NON_ROOT = ("unshare", "--user", "--map-user=1000", "--map-group=1000") if os.geteuid() == 0 else ()
