"""Makes the commands that messages suggest reach an embedded queue.

A message can come from the state machine, an older broker or the client, none of which should depend on the queue's
address. The code that shows the message therefore adds the address. Messages put their commands in backticks.
"""

import re
from typing import Final

from tq.util.shell_quote import quote

WITHOUT_BROKERS: Final = frozenset({"dev", "broker", "verify", "bench", "config", "certs", "keys new"})
"""The commands that have no ``--brokers`` option."""
OFFLINE: Final = frozenset({"restore", "compact"})
"""The commands whose ``--config`` the address replaces."""

_EMBEDDED: Final = "embedded:"
_WORD: Final = r"""(?:\$'(?:[^'\\\n]|\\.)*+'|'[^'\n]*+'|"[^"\n]*+"|[^\s`'"])++"""
_SUGGESTION: Final = re.compile(rf"(?<!`)`(tq [a-z](?: ?{_WORD})*+)`")
_END_OF_OPTIONS: Final = frozenset({"--", "|", ">", ">>", "<", "&&", "||"})


def address_commands(text: str, brokers: object) -> str:
    """Apply ``address_command`` to each command in backticks. Pass only tq's own messages, never a task's data."""
    if not is_embedded(brokers) or "`tq " not in text:
        return text
    return _SUGGESTION.sub(lambda match: f"`{address_command(match[1], brokers)}`", text)


def address_command(command: str, brokers: object) -> str:
    """Add ``--brokers`` to a ``tq`` command if ``brokers`` is the address of an embedded queue.

    Other addresses are left out, because a shell that administers a cluster also needs its key, and has both in its
    environment. A command that already has the option, or does not accept it, is returned unchanged.
    """
    words = re.findall(_WORD, command)
    if not is_embedded(brokers) or words[:1] != ["tq"] or len(words) < 2 or words[1].startswith("-"):
        return command
    end = next((index for index, word in enumerate(words) if word in _END_OF_OPTIONS), len(words))
    words, rest = words[:end], words[end:]
    has_option = any(word.partition("=")[0] in ("--brokers", "--help") for word in words)
    if has_option or not WITHOUT_BROKERS.isdisjoint([words[1], " ".join(words[1:3])]):
        return command
    if words[1] in OFFLINE:
        if "--config" in words:
            index = words.index("--config")
            del words[index : index + 2]
        words = [quote(str(brokers).removeprefix(_EMBEDDED)) if word == "DATA_DIR" else word for word in words]
    return " ".join([*words, "--brokers", quote(str(brokers)), *rest])


def is_embedded(brokers: object) -> bool:
    """Repeat ``tq.protocol.addresses.is_embedded``, for the layers that may not import it."""
    return isinstance(brokers, str) and brokers.startswith(f"{_EMBEDDED}/")
