"""``tercet cluster``: run a local cluster and inject faults by hand."""
