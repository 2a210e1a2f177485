"""A network fuzzer for the client and peer ports."""
