"""Converts Google-style docstrings to Markdown."""

import re
import textwrap
from collections.abc import Iterable

SECTION = re.compile(r"^(Args|Attributes|Raises|Returns|Yields|Examples?):\n((?:(?: {4}.*)?(?:\n|\Z))+)", re.MULTILINE)
ITEM = re.compile(r"^(\S.*?):\s(.*(?:\n+ .*)*)", re.MULTILINE)
TABLE_HEADERS = {"Args": "Parameter", "Attributes": "Attribute", "Raises": "Exception"}


def format_docstring(docstring: str) -> str:
    """Return the docstring with tables for its sections. Examples are omitted, because the guides have tested ones."""
    return SECTION.sub(_format_section, _convert_literals(docstring)).strip()


def parameters(docstring: str) -> dict[str, str]:
    """Return the description of each argument or attribute."""
    sections = SECTION.findall(_convert_literals(docstring))
    return {name: text for title, body in sections if title in ("Args", "Attributes") for name, text in _items(body)}


def format_table(header: str, rows: Iterable[tuple[str, str]]) -> str:
    cells = ((name, " ".join(text.split()).replace("|", r"\|")) for name, text in rows)
    return "\n".join([f"| {header} | Description |", "|---|---|", *(f"| `{name}` | {text} |" for name, text in cells)])


def _convert_literals(docstring: str) -> str:
    return re.sub(r"(?<!`)``(?!`)", "`", docstring)


def _items(body: str) -> list[tuple[str, str]]:
    return ITEM.findall(textwrap.dedent(body))


def _format_section(section: re.Match[str]) -> str:
    title, body = section.groups()
    if title.startswith("Example"):
        return ""
    if title in TABLE_HEADERS:
        return format_table(TABLE_HEADERS[title], _items(body)) + "\n\n"
    return f"**{title}:** {textwrap.dedent(body).strip()}\n\n"
