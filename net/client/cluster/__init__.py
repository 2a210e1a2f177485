"""Operations on the cluster itself: its health, its leadership and its snapshots."""
