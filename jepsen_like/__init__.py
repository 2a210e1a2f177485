"""Testing from the outside, as in Jepsen: workloads, histories, checkers and campaigns.

This package decides which runs to make, checks what their clients observed, and shrinks failures. The
simulated hosts and their faults belong in ``sim``, and HTML reports in ``reports``.

Layers (``pyproject.toml`` enforces them). A row imports only from the rows below it::

    campaign_command  check_command  explore_command
    testing
    real
    campaign
    checkers
    workloads
    history  mutations  file_hints
"""
