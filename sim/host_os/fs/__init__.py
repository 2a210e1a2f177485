"""Files and directories: paths, metadata, open files, locks and memory maps."""
