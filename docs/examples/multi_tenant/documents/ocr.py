"""A stand-in for a slow text recognition service."""

from tq import Fatal


def read(content: str) -> str:
    if not content.strip():
        raise Fatal("the document is empty")
    return " ".join(content.split())
