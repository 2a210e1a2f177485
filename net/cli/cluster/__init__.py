"""``tercet cluster``: a cluster on this machine to use, to break by hand, and to mend."""
