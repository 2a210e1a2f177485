"""A simulation testbed for ordinary Trio code, including third-party code, that does not use ``World``."""
