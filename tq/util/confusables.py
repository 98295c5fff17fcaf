"""Recognition of characters that look like ASCII, and that get copied from web pages and word processors."""

from typing import Final

CONFUSABLE_CHARACTERS: Final = {
    "\xa0": "a no-break space",
    "“": "a typographic quote",
    "”": "a typographic quote",
    "„": "a typographic quote",
    "’": "a typographic quote",
    "–": "an en dash",
}


def find_confusable(line: str) -> str:
    """Return the description of a confusable character in the line, or an empty string."""
    return next((name for character, name in CONFUSABLE_CHARACTERS.items() if character in line), "")
