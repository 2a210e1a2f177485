"""Operation histories: the data model, file formats, readers and text timelines."""
