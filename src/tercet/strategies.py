"""Let Hypothesis generate simulated runs of a cluster; see ``docs/campaigns.md``."""

# ruff: noqa: E402 - an old Hypothesis would fail in the imports, without naming the remedy
from tercet.net.common.optional_libraries import require_recent

require_recent("hypothesis")

from tercet.jepsen_like.campaign.plan import Plan
from tercet.jepsen_like.testing.stateful import ClusterMachine
from tercet.jepsen_like.testing.strategies import Run, check, plans

__all__ = ["ClusterMachine", "Plan", "Run", "check", "plans"]
