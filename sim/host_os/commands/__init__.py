"""Commands: simulated processes that have their own modules, arguments, environment and standard streams."""
