"""The content of a client's key file."""

from contextlib import suppress

from tq.auth import api_keys, logins, passwords
from tq.errors import InvalidRequest


def parse(text: str) -> tuple[str, ...]:
    """Return the key in a file, followed by its replacement during a rotation. Raises InvalidRequest."""
    if login := logins.parse(text):
        return (login.text,)
    password = passwords.parse(text.strip())
    if password is None:
        return tuple(key.text for key in api_keys.parse_file(text))
    # A chosen secret can have several lines, so only a generated key counts as its replacement.
    first_lines, _, last_line = text.strip().rpartition("\n")
    with suppress(InvalidRequest):
        if replaced := passwords.parse(first_lines.strip()):
            return (replaced.text, api_keys.parse(last_line).text)
    return (password.text,)
