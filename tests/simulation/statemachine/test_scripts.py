"""Runs the scripts in scripts/*.txt, which specify the state machine's rules as ``commands / ---- / expected`` blocks.

``language.py`` defines the syntax. The reference model runs alongside the real state machine and must agree with it, so
an expected output can only be wrong if both are. After an intended change, run ``pytest tests/simulation/statemachine
--rewrite`` to record the new output, and review the diff.
"""

import re
from functools import cache
from pathlib import Path

import pytest

from tests.simulation.statemachine.harness import START_MS, Harness
from tests.simulation.statemachine.language import ScriptParser, duration_ms
from tests.simulation.statemachine.model_formats import UNMODELLED
from tests.simulation.statemachine.rendering import Printer
from tq.model import cbor
from tq.statemachine.commands import Op

SCRIPTS = sorted((Path(__file__).parent / "scripts").glob("*.txt"))
READ_COMMANDS = ("show", "history", "counts", "names", "keys", "audit", "crons")
WITHOUT = {
    Op.SETTINGS_SET,
    Op.DEPENDENTS_STEP,
    Op.FORMAT_RAISE,
    Op.FORMAT_UPGRADE,
    Op.MANIFEST_DECLARE,
    Op.APP_DECLARE,
    Op.RESOLVE,
    Op.SUBMIT_SCOPED,
    Op.SIGNAL,
    Op.SUBMIT_CHILDREN,
    Op.SIGNAL_FROM_TASK,
}
"""The commands that need no script, because they have their own tests."""


@cache
def run(text: str) -> tuple[str, Harness]:
    """Run a script. Return its text with the actual output in place of the expected output, and the harness."""
    pair = Harness()
    reader, printer = ScriptParser(START_MS), Printer(pair)
    out: list[str] = []
    for paragraph in text.strip("\n").split("\n\n"):
        if all(line.startswith("#") for line in paragraph.splitlines()):
            out.append(paragraph)
            continue
        source, _, _expected = paragraph.partition("\n----")
        output = block(source, pair, reader, printer)
        out.append("\n".join([source, "----", *output]))
    return "\n\n".join(out) + "\n", pair


def block(source: str, pair: Harness, reader: ScriptParser, printer: Printer) -> list[str]:
    lines = [line for line in source.splitlines() if not line.startswith("#")]
    if lines and (step := re.fullmatch(r"([+-])(\w+)", lines[0])):
        lines.pop(0)
        pair.time_ms += duration_ms(step[2]) * (1 if step[1] == "+" else -1)
    if lines and lines[0].split()[0] in READ_COMMANDS:
        return [answer for line in lines for answer in printer.query(line)]
    if lines == ["restart"]:
        pair.restart()
        return ["ok"]
    if not lines:
        return [printer.clock()]
    commands = [reader.parse_command(line) for line in lines]
    applied = pair.apply(commands)
    reader.record_grants(applied.granted)
    pair.check()
    return printer.entry(commands, applied)


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_script(path: Path, request: pytest.FixtureRequest) -> None:
    text = path.read_text()
    assert text.startswith("# "), "a script begins with its rule, in a sentence"
    output, _ = run(text)
    if request.config.getoption("--rewrite", default=False):
        path.write_text(output)
    assert output == path.read_text()


def test_each_command_has_a_script() -> None:
    entries = [raw for path in SCRIPTS for _, raw in run(path.read_text())[1].entries]
    covered = {Op(command[0]) for raw in entries for command in cbor.loads_entry(raw)[2]}
    missing = [op.name for op in Op if op not in covered | WITHOUT | UNMODELLED]
    assert not missing, f"{', '.join(missing)}: add a script for the rule in tests/simulation/statemachine/scripts/"
