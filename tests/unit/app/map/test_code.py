"""A map never returns the results of a function that has been edited since."""

import runpy

import pytest

from tq import Conflict
from tq.testing import inline

SOURCE = '''
from tq import App

app, calls = App(), []
MODEL, API_KEY = "small", "sk-first"

def decorate(text):
    return text.title()

@app.task(name="ask")
def ask(text: str) -> str:
    """Ask the model."""
    calls.append(API_KEY)
    return f"{MODEL}: label {decorate(text)}"
'''


@pytest.fixture
def run(tmp_path):
    def run(source, **options):
        (path := tmp_path / f"job{len(list(tmp_path.iterdir()))}.py").write_text(source)
        job = runpy.run_path(str(path))
        with inline(job["app"]):
            return job["ask"].map(["a"], store=tmp_path / "answers.db", **options), len(job["calls"])

    assert run(SOURCE) == (["small: label A"], 1)
    return run


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("Ask the", "Query the"),
        ("    calls.", "    # Count.\n    calls."),
        ("first", "second"),
        ('"ask"', '"ask", timeout=9'),
    ],
)
def test_edit_without_an_effect_keeps_the_results(run, old, new):
    assert run(SOURCE.replace(old, new)) == (["small: label A"], 0)


@pytest.mark.parametrize(("old", "new"), [("label", "translate"), ("small", "large"), ("title", "lower")])
def test_other_edit_must_be_accepted_once(run, old, new):
    edited = SOURCE.replace(old, new)
    with pytest.raises(Conflict):
        run(edited)
    assert run(edited, keep_results=True) == run(edited) == (["small: label A"], 0)
