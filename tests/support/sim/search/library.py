"""Install a small library, whose lines do not count as those of the user."""

from __future__ import annotations

import importlib.util
import json
from pathlib import Path
from typing import Any

#: Like a database, it makes its calls from many lines.
LIBRARY = "from pathlib import Path\ndef save(name):\n" + "    Path(name).write_text('x')\n" * 10


def install(directory: Path, url: str | None = None, source: str = LIBRARY) -> Any:
    """Install a module as pip does, and return the module. ``url`` is that of a local project."""
    metadata = directory / "storage-1.0.dist-info"
    metadata.mkdir(parents=True)
    (metadata / "RECORD").write_text("storage.py,,\n")
    if url is not None:
        (metadata / "direct_url.json").write_text(json.dumps({"url": url}))
    (directory / "storage.py").write_text(source)
    spec = importlib.util.spec_from_file_location("storage", directory / "storage.py")
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
