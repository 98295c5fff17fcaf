"""Restores the private names that the previous release's tests use, so that a rename does not disable those tests.

The aliases exist only in the copy of tq that those tests run. Empty the table after each release.
"""

from __future__ import annotations

from pathlib import Path
from textwrap import dedent

ADDITIONS = {
    "_old_paths.txt": """
        tq.system.mounts tq.portability.mounts
        tq.system.queue_directory tq.util.queue_directory
    """,
    "statemachine/commands/__init__.py": """
        Remember, NotesChange, NotesExpire, NoteAction = StepsAppend, KeyValuesUpdate, KeyValuesExpire, KeyValueAction
    """,
}
"""The lines to append to each file of the package."""


def restore(package: Path) -> None:
    for path, lines in ADDITIONS.items():
        with (package / path).open("a", encoding="utf-8") as file:
            file.write(dedent(lines).lstrip())
