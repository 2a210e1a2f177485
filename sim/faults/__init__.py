"""Fault injection: the fault catalog, injectors, the nemesis and randomized knobs."""
