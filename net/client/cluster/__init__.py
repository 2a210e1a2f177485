"""Administration: health and transfers in ``operations``, a member's ``leadership``, and snapshots."""
