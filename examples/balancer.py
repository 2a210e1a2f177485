"""Load balancer configuration: rewrite a proxy's backend list whenever a backend joins or leaves."""

import os
import sys
from collections.abc import Callable, Mapping
from pathlib import Path

import trio

import tercet


def nginx_table(backends: Mapping[str, str]) -> str:
    """Return an nginx ``upstream`` block. Each backend registers its weight as its value."""
    rows = [f"    server {address} weight={weight};\n" for address, weight in sorted(backends.items())]
    return f"upstream web {{\n{''.join(rows)}}}\n"


async def follow(write: Callable[[str], object]) -> None:
    """Write the table now and after each change. Keep the last table if no backend is registered."""
    async with tercet.connect() as db:
        async for backends in db.registry("web").changes():
            if backends:
                write(nginx_table(backends))


def replace(path: Path, text: str) -> None:
    """Replace a file atomically, so that readers never see a partial write."""
    temporary = path.with_suffix(".new")
    temporary.write_text(text)
    os.replace(temporary, path)  # then: nginx -s reload
    print(f"{path}: {text.count('server')} backend(s)", flush=True)


if __name__ == "__main__":
    trio.run(follow, lambda text: replace(Path(sys.argv[1]), text))
