"""Scenarios with real processes under load: grow the cluster, transfer leadership, replace members, catch
up.
"""

from .load import Load, Report
from .processes import ClusterFailed, ProcessCluster
from .scenarios import catch_up, grow, move_leaders, replace

__all__ = ["ClusterFailed", "Load", "ProcessCluster", "Report", "catch_up", "grow", "move_leaders", "replace"]
