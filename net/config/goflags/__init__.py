"""Flag parsing and value formatting compatible with Go's ``flag`` and ``pflag`` packages."""
