"""Restores the private names that the previous release's tests use, so that a rename does not disable those tests.

The aliases exist only in the copy of tq that those tests run. Empty the table after each release.
"""

from __future__ import annotations

from pathlib import Path

ALIASES = {
    "protocol/messages/__init__.py": """
        Remember, RememberReply = AppendSteps, AppendStepsReply
        Tell, TellReply = Publish, PublishReply
        Hear, HearReply = PollMessages, PollMessagesReply
        ChangeNotes, ChangeNotesReply = UpdateKeyValues, UpdateKeyValuesReply
        ReadNotes, ReadNotesReply = GetKeyValues, GetKeyValuesReply
        Publish.words = property(lambda message: message.messages)
    """,
    "statemachine/commands/__init__.py": """
        Remember, NotesChange, NotesExpire, NoteAction = StepsAppend, KeyValuesUpdate, KeyValuesExpire, KeyValueAction
    """,
    "worker/attempts/state.py": "AttemptState.has_submitted = AttemptState.add_early_submission",
}
"""The lines to append to each file of the package."""


def restore(package: Path) -> None:
    for path, lines in ALIASES.items():
        with (package / path).open("a", encoding="utf-8") as file:
            file.writelines(f"{line.strip()}\n" for line in lines.strip().splitlines())
