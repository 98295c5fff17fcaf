"""Gives each entry in ``docs/reference/api/`` its summary and a link to its source. Run it with ``make pages``.

An entry is a list item that starts with a public name. The pages choose the names and their order.
"""

from __future__ import annotations

import inspect
import re
from pathlib import Path
from pkgutil import resolve_name

ROOT = Path(__file__).resolve().parents[3]
PAGES = sorted((ROOT / "docs" / "reference" / "api").glob("*.md"))
ENTRY = re.compile(r"^- \[?`(tq\.[\w.]+)`.*$", re.MULTILINE)


def update(page: str) -> str:
    return ENTRY.sub(lambda entry: _format_entry(entry[1]), page)


def _format_entry(name: str) -> str:
    value = resolve_name(name)
    source = Path(inspect.getfile(inspect.getmodule(value))).resolve().relative_to(ROOT)
    summary = inspect.getdoc(value).partition("\n\n")[0].replace("``", "`")
    # The link has no line number, which most edits of the file would change.
    return f"- [`{name}`](../../../{source.as_posix()}): {' '.join(summary.split())}"


if __name__ == "__main__":
    for path in PAGES:
        path.write_text(update(path.read_text("utf-8")), "utf-8")
