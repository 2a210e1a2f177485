"""A simulation testbed for ordinary Trio code, including third-party code, that does not use ``World``.

It makes one run. The search for a failing schedule belongs in ``sim.search``.
"""
