"""Suggested commands can be pasted into a real shell."""

import ast
import re
import subprocess
from pathlib import Path

import pytest
from typer.main import get_command

from tq.cli.main import new_app
from tq.util.shell_quote import command

NAMES = [
    "mail",
    "mail (eu)",
    "a; touch pasted",
    "$(id)",
    "it's",
    '"',
    "ü 日本",
    "",
    "-x",
    "--all",
    "a\nb",
    "\x1b[31m",
    "a\\b'\t",
    "a\u202eb",
    "~",
    "*",
]
TQ = Path(__file__).parents[3] / "tq"


def run_in_shell(text: str) -> list[str]:
    """Run a suggested command in bash, and return the arguments that ``tq`` receives."""
    process = subprocess.run(
        ["bash", "-c", f'tq() {{ printf "%s\\0" "$@"; }}\n{text}'], capture_output=True, text=True, check=True
    )
    return process.stdout.split("\0")[:-1]


@pytest.mark.parametrize("name", NAMES)
def test_any_name_is_one_shell_word(name: str) -> None:
    assert run_in_shell(command("tq worker MODULE --queues {}", name)) == ["worker", "MODULE", "--queues", name]
    actual = run_in_shell(command("tq queues set {} --max-length 5", name))
    assert name in actual
    if name.startswith("-"):
        assert actual == ["queues", "set", "--max-length", "5", "--", name], "the name is not parsed as an option"


SAFE_EXPRESSIONS = {
    "job.operation",
    "members[0][0]",
    "facts['skipped_by'][0]",
    "heir",
    "id.hex()",
    "question",
    "seed",
    "runs",
    "nodes",
    "node.file",
    "process.name",
    "options",
    "addresses",
    "_join_addresses(nodes)",
    "me",
    "index",
    "error.index",
}
"""Expressions whose values need no quoting: numbers, validated addresses, and names of files and nodes."""
COMMANDS = "|".join(sorted(get_command(new_app()).commands))  # type: ignore[attr-defined]
SUGGESTED_COMMAND = re.compile(rf"(\btq ({COMMANDS})|\bchmod|\bpython -c|\bexport)\b[^;:.,\n]*[ ='\"]$")


def is_safe(expression: str) -> bool:
    return expression in SAFE_EXPRESSIONS or re.search(r"(^|[._])id$|^[A-Z_]+$", expression) is not None


@pytest.mark.slow
def test_values_in_suggested_commands_are_quoted() -> None:
    """An f-string does not quote its values, so suggested commands must be built with ``command``."""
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
                if SUGGESTED_COMMAND.search(text) and not is_safe(ast.unparse(part.value)):
                    wrong.append(f"{path.relative_to(TQ)}:{node.lineno}: {text[-40:]}{{{ast.unparse(part.value)}}}")
                text += "X"
    assert not wrong, "\n".join(wrong)
