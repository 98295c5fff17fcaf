"""A results file of 0.13.0 is reused, and the previous release can continue with it afterwards."""

import subprocess
import sys

from tests.integration.upgrade import released

PROGRAM = """
import inspect, math, sys
from pydantic import BaseModel
from tq import App
from tq.testing import inline

app, calls = App(edition=2027) if "edition" in inspect.signature(App).parameters else App(), []

class Draft(BaseModel):
    model: str = "small"

class Review(BaseModel):
    model: str = "large"

class Grade(BaseModel):
    model: str = sys.argv[1]

@app.task(name="ambiguous")
def ambiguous(text: str, draft: Draft = Draft(), review: Review = Review(), grade: Grade = Grade()) -> str:
    calls.append(text)
    return grade.model

@app.task(name="untyped")
def untyped(text: str, grade=Grade()) -> str:
    calls.append(text)
    return grade.model

@app.task(name="plain")
def plain(text: str, draft: Draft = Draft(), api_key: str = "sk-0123", limit: float = math.nan, stop=(1, 2)) -> str:
    calls.append(text)
    return draft.model

with inline(app):
    for task in (ambiguous, untyped, plain):
        calls.clear()
        print(*set(task.map(list(sys.argv[2]), store=f"{task.name}.db")), "".join(calls) or "-")
"""


def test_rows_are_reused_until_a_default_changes(tmp_path):
    first, new = released.unpack(tmp_path / "first", released.THIRTEENTH.commit), released.ROOT
    previous = released.unpack(tmp_path / "previous", released.PREVIOUS.commit)

    def run(code, default, texts):
        command = [sys.executable, "-Pc", PROGRAM, default, texts]
        environ = {"PYTHONPATH": str(code), "TQ_BROKERS": "127.0.0.1:1"}
        return subprocess.check_output(command, cwd=tmp_path, env=environ, text=True, timeout=120).splitlines()

    assert run(first, "large", "aab") == ["large aab", "large aab", "small aab"]
    assert run(new, "large", "aabc") == ["large c", "large c", "small c"]
    assert run(new, "small", "aabc") == ["small aabc", "small aabc", "small -"]
    assert run(previous, "large", "aabcd") == ["large d", "large d", "small d"]
    assert run(new, "large", "aabcd") == ["large -", "large -", "small -"]
