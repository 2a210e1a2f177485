"""The generators of checked-in files. ``command.py`` lists them."""
