"""The examples in the manual of 0.15.0 that a later release has broken on purpose."""

from pathlib import Path

import attrs


@attrs.frozen
class BrokenExample:
    """An example that runs only after an upgrade step.

    Attributes:
        entry: The anchor of the changelog's entry, which gives the upgrade step.
        path: The page or project file that has the example.
        old: The text that the step replaces.
        new: Its replacement.
        test: A test that fails without the step.
    """

    entry: str
    path: str
    old: str
    new: str
    test: str

    def upgrade(self, checkout: Path) -> None:
        file = checkout / self.path
        text = file.read_text("utf-8")
        if self.old not in text:
            raise ValueError(f"{self.path} does not contain {self.old!r}. Correct its entry in broken_examples.py")
        file.write_text(text.replace(self.old, self.new), "utf-8")


BROKEN_EXAMPLES: tuple[BrokenExample, ...] = ()
