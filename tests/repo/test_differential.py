"""The differential test's player and its classification of differences."""

from tests.simulation.workflows.expressions import chain_of
from tests.tools.differential.comparison import classify
from tests.tools.differential.player import play
from tests.tools.differential.programs import ROOT, Action, Interruption, Part, Program, generate
from tq.statemachine.tasks import start_times


def test_runs_of_the_same_code_do_not_differ():
    for program in map(generate, range(3)):
        assert classify(program, play(program), play(program)) == set()


def test_interrupted_attempt_starts_no_part():
    root = Part(ROOT, body=chain_of(Part("a")), way="returns")
    program = Program(chain_of(root), (), Interruption(has_next_attempt=True, changes_calls=True))
    assert [event.kind for event in play(program)].count("part starts") == 1


def test_changed_rule_is_attributed_to_its_action(monkeypatch):
    program = Program(chain_of(Part("a", time_option="not_before")), (Action("cancel"), Action("retry")))
    old = play(program)
    monkeypatch.setattr(start_times, "remaining_ms", lambda *_: 0)
    assert classify(program, old, play(program)) == {"after retry: more starts before not_before"}
