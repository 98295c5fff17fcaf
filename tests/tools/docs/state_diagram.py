"""Regenerate the state diagram in the lifecycle page from the transition table. ``make pages`` runs this module."""

from pathlib import Path

from tq.model.enums import State
from tq.statemachine.tasks.task import TRANSITIONS

PAGE = Path(__file__).parents[3] / "docs" / "reference" / "lifecycle.md"
BEGIN = "<!-- drawn by tests/tools/docs/state_diagram.py -->\n"
END = "<!-- end of the drawing -->\n"


def picture() -> str:
    """Return a Mermaid diagram whose source is also readable as a list."""
    edges: dict[tuple[str, str], list[str]] = {}
    for (old, event), targets in TRANSITIONS.items():
        for new in sorted(map(_name, targets)):
            edges.setdefault((_name(old), new), []).append(event.value)
    lines = [f"    {_node(old)} --> {_node(new)}: {' · '.join(events)}" for (old, new), events in edges.items()]
    return "\n".join(["```mermaid", "stateDiagram-v2", *lines, "```\n"])


def drawn(text: str) -> str:
    """Return the page with an up-to-date diagram."""
    before, rest = text.split(BEGIN)
    _, after = rest.split(END)
    return before + BEGIN + picture() + END + after


def _name(state: State | None) -> str:
    return "–" if state is None else state.name.lower()


def _node(name: str) -> str:
    return "[*]" if name == "–" else name


if __name__ == "__main__":
    PAGE.write_text(drawn(PAGE.read_text()))
