"""Response printers, one for each value of ``--write-out``."""
