"""The guide's table of compatible changes also holds for steps without arguments."""

import pytest

from tests.unit.durable.deployment import Deployment
from tq import patched, sleep, step
from tq.model.enums import COMPLETE, PAUSE, WAIT

STEPS = """
def a(): runs.append("a")
def b(): runs.append("b")
def c(n): runs.append("c")
def d(): runs.append("d")
"""


def version(edit, body, runs):
    names = {"step": step, "patched": patched, "sleep": sleep, "runs": runs, "__name__": f"shop{len(edit)}"}
    exec(f"{STEPS}{edit}\nasync def job():\n  {body}\n  await sleep(60)".replace("\ndef", "\nasync def"), names)
    return names["job"]


A, B, C = "await step(a)()", "await step(b)()", "await step(c)(1)"
KEYED_A, KEYED_B = "await step(a, key='a')()", "await step(b, key='b')()"


@pytest.mark.parametrize(
    ("old", "edit", "new", "outcome"),
    [
        pytest.param(f"{A}; {B}", "def a(): runs.append('edited')", f"{A}; {B}", COMPLETE, id="body and module"),
        pytest.param(f"{C}; await step(c)(2)", "", f"await step(c)(2); {C}", COMPLETE, id="order with arguments"),
        pytest.param(f"{KEYED_A}; {KEYED_B}", "", f"{KEYED_B}; {KEYED_A}", COMPLETE, id="order with keys"),
        pytest.param(f"{A}; {B}", "", f"{B}; {A}", PAUSE, id="order"),
        pytest.param(f"{A}; {B}", "def a(n=1): runs.append('a')", f"{A}; {B}", COMPLETE, id="default"),
        pytest.param(f"{A}; {B}", "def a(n=1): runs.append('a')", f"await step(a)(1); {B}", COMPLETE, id="passed"),
        pytest.param(f"{A}; {B}", "def a(n): runs.append('a')", f"await step(a)(1); {B}", PAUSE, id="argument"),
        pytest.param(
            f"{KEYED_A}; {B}", "def a(n): runs.append('a')", f"await step(a, key='a')(1); {B}", COMPLETE, id="key"
        ),
        pytest.param(f"{A}; {B}", "", f"await step(d)(); {B}", PAUSE, id="name"),
        pytest.param(f"{A}; {B}", "", f"await step(d, name='a')(); {B}", COMPLETE, id="kept name"),
        pytest.param(f"{A}; {B}", "", f"{A}; {C}; {B}", PAUSE, id="inserted"),
        pytest.param(f"{A}; {B}", "", B, PAUSE, id="removed"),
        pytest.param(f"{A}; {B}", "", f"{A}; patched('p') and {C}; {B}", COMPLETE, id="inserted with a patch"),
        pytest.param(f"{A}; {B}", "", f"patched('p') or {A}; {B}", COMPLETE, id="removed with a patch"),
    ],
)
def test_change_repeats_no_step(old, edit, new, outcome):
    task, runs = Deployment(), []
    assert task.deploy(version("", old, runs))[0] == WAIT
    runs.clear()
    task.now += 60_000
    assert (task.deploy(version(edit, new, runs))[0], runs) == (outcome, [])
