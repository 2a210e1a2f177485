"""Find the parts of a narration that have no Chinese translation."""

from __future__ import annotations

import re
from collections.abc import Iterator

from tercet.reports.i18n import Phrase, catalog


def untranslated(phrase: Phrase | int) -> Iterator[str]:
    """Yield each part of a phrase that has two English words and no translation."""
    parts = phrase if isinstance(phrase, tuple) else (phrase,)
    text = str(parts[0])
    is_source = text.startswith("Raft ") and isinstance(phrase, str)
    if re.search("[a-zA-Z]{2} [a-z]{2}|[a-z]{3} [{(]", text) and text not in catalog("zh") and not is_source:
        yield text
    for part in parts[1:]:
        yield from untranslated(part)
