"""Files and directories: paths, metadata, open files and locks.

This package replaces ``open``, ``io.FileIO``, the locks of ``fcntl``, and the functions of ``os`` that act on
files. ``pathlib``, ``shutil`` and ``tempfile`` run on top of those. The import system and the test runner
keep the real disk.
"""
