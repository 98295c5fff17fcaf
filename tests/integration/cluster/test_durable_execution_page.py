"""Run the examples in docs/durable-execution.md and compare their output with the page."""

from __future__ import annotations

import runpy
import sys

import pytest

from tests.integration.cluster.pages import Reader, blocks, commands, matches
from tests.integration.cluster.processes import ROOT, Sandbox


@pytest.mark.timeout(300)
def test_examples_print_the_documented_output(
    sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The scripts run in this process, because starting an interpreter for each one takes longer than the examples."""
    monkeypatch.syspath_prepend(sandbox.folder)
    reader = Reader(sandbox)
    try:
        for language, text in blocks(ROOT / "docs" / "durable-execution.md"):
            if not text.startswith("$ python "):
                reader.read((language, text))
                continue
            for command, expected in commands(text):
                runpy.run_path(str(sandbox.folder / command.removeprefix("python ")), run_name="__main__")
                output = capsys.readouterr()
                printed = output.out.splitlines() + output.err.splitlines()
                assert matches(printed, expected), f"`{command}` printed {printed}, but the page shows {expected}"
    finally:
        reader.close()
        for script in sandbox.folder.glob("*.py"):  # Some examples import earlier ones.
            if getattr(sys.modules.get(script.stem), "__file__", None) == str(script):
                del sys.modules[script.stem]
