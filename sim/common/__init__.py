"""Modules that import nothing else from ``sim``.

``violation``, ``objects`` and ``characters`` describe a failure. ``ddmin``, ``process_pool``,
``progress_bar`` and ``output_files`` serve searches and their commands.
``extensions`` loads ``sim.applications``.
"""
