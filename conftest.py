"""The configuration that the tests and the examples share."""

import os

# A user's search checks the members only after a run has failed. Tercet's own tests check them in every run,
# also in the pytest processes that they start.
os.environ["TERCET_CHECK_MEMBERS"] = "1"

# A developer's secret would reach the members that the tests start, but not the clients of other projects.
os.environ.pop("TERCET_SECRET", None)
os.environ.pop("TERCET_SECRET_FILE", None)
