"""What is proposed is pasted into a real shell."""

from __future__ import annotations

import ast
import re
import subprocess
from pathlib import Path

import pytest
from typer.main import get_command

from tq.cli.main import new_app
from tq.util.shell_quote import command

NAMES = ["mail", "mail (eu)", "a; touch pasted", "$(id)", "it's", '"', "ü 日本", "", "-x", "--all", "a\nb", "\x1b[31m", "a\\b'\t", "a\u202eb", "~", "*"]  # fmt: skip
TQ = Path(__file__).parents[3] / "tq"


def words(text: str) -> list[str]:
    """What a program is given."""
    told = subprocess.run(
        ["bash", "-c", f'tq() {{ printf "%s\\0" "$@"; }}\n{text}'], capture_output=True, text=True, check=True
    )
    return told.stdout.split("\0")[:-1]


@pytest.mark.parametrize("name", NAMES)
def test_any_name_is_one_word(name: str) -> None:
    assert words(command("tq worker MODULE --queues {}", name)) == ["worker", "MODULE", "--queues", name]
    found = words(command("tq queues set {} --max-length 5", name))
    assert name in found
    if name.startswith("-"):
        assert found == ["queues", "set", "--max-length", "5", "--", name], "no option of ours"


SURE = {
    "job.operation", "first[0][0]", "facts['skipped_by'][0]", "heir", "question", "seed", "runs", "nodes", "SAMPLE", "CONFIG",
    "node.file", "child.name", "options", "addresses", "_addresses(places)", "me",
}  # fmt: skip
"""Of our own making: ids, numbers, addresses that were checked, names of files and nodes."""
COMMANDS = "|".join(sorted(get_command(new_app()).commands))  # type: ignore[attr-defined]
PROPOSAL = re.compile(rf"(\btq ({COMMANDS})|\bchmod|\bpython -c|\bexport)\b[^;:.,\n]*[ ='\"]$")


def is_safe(expression: str) -> bool:
    return expression in SURE or re.search(r"(^|[._])id$", expression) is not None


def test_each_value_in_a_proposal_is_quoted() -> None:
    """A command that an f-string puts together has a name as it is: ``command`` quotes it."""
    wrong = []
    for path in sorted(TQ.rglob("*.py")):
        if path.parts[len(TQ.parts)] == "bench":
            continue
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            text = ""
            for part in node.values if isinstance(node, ast.JoinedStr) else ():
                if isinstance(part, ast.Constant):
                    text += str(part.value)
                    continue
                assert isinstance(part, ast.FormattedValue)
                if PROPOSAL.search(text) and not is_safe(ast.unparse(part.value)):
                    wrong.append(f"{path.relative_to(TQ)}:{node.lineno}: {text[-40:]}{{{ast.unparse(part.value)}}}")
                text += "X"
    assert wrong == []
