"""The tables of rules and the code that applies them fit together, also in branches that no other test reaches."""

import ast
import re
from collections.abc import Iterator
from typing import get_args

import pytest

from tests.repo.sources import ROOT
from tq.diagnosis import rules
from tq.diagnosis.findings import Remedy, Rule
from tq.diagnosis.task_rules import SENTENCES
from tq.diagnosis.templates import fill, fill_command
from tq.model.explain_facts import LAST_ERROR, CleanupObstacle


def list_fields(*templates: str) -> set[str]:
    return set(re.findall(r"\{(\w+)", " ".join(templates)))


def find_calls(*patterns: str) -> Iterator[ast.Call]:
    for path in [path for pattern in patterns for path in ROOT.glob(pattern)]:
        yield from (node for node in ast.walk(ast.parse(path.read_text("utf-8"))) if isinstance(node, ast.Call))


def list_choices(node: ast.expr) -> list[ast.expr]:
    if ast.unparse(node) == "f'cleanup.{obstacle}'":
        return [ast.Constant(f"cleanup.{obstacle}") for obstacle in get_args(CleanupObstacle)]
    return [node.body, node.orelse] if isinstance(node, ast.IfExp) else [node]


def test_each_clause_has_a_sentence_and_its_fields() -> None:
    used = set()
    for call in find_calls("tq/statemachine/explanation/*.py", "tq/broker/handlers/reads.py"):
        for choice in list_choices(call.args[0]) if ast.unparse(call.func) == "clause" else ():
            used.add(code := choice.value if isinstance(choice, ast.Constant) else LAST_ERROR)
            assert list_fields(SENTENCES[code]) <= {keyword.arg for keyword in call.keywords}, code
    assert used == set(SENTENCES)


def test_each_finding_has_the_fields_of_its_rule() -> None:
    checked = 0
    for call in find_calls("tq/diagnosis/*.py"):
        names = {keyword.arg for keyword in call.keywords}
        if not isinstance(call.func, ast.Attribute) or call.func.attr != "find" or None in names:
            continue
        for choice in list_choices(call.func.value):
            if isinstance(rule := getattr(rules, getattr(choice, "attr", ""), None), Rule):
                remedies = [rule.remedy, rule.remedy.embedded or Remedy()]
                fields = list_fields(rule.sentence, *[each.action + each.command for each in remedies])
                assert fields <= names | {"about", "count"}, ast.unparse(call)
                checked += 1
    assert checked


@pytest.mark.parametrize(
    ("template", "value", "text"),
    [
        ("{x:#dead task}", 1200, "1,200 dead tasks"),
        ("{x:none|one|{x} of them}", 0, "none"),
        ("{x:none|one|{x} of them}", 1, "one"),
        ("{x:none|one|{x} of them}", 7, "7 of them"),
        ("a{x:|, {x!r}}", None, "a"),
        ("{x:ms}", 150_000, "2 min 30 s"),
        ("{x!r:join or }", ["a", "b"], "'a' or 'b'"),
        ("{x:names}", ["a", "b", "c"], "a, b and c"),
        ("task {x}", b"\x01\xff", "task 01ff"),
        ("{x:|: {x}}", "{y} | `tq {z}`", ": {y} | `tq {z}`"),  # A user's text is never a template.
        ("see {x}: `tq explain {x}`", "a; rm b", "see a; rm b: `tq explain 'a; rm b'`"),
    ],
)
def test_template(template: str, value: object, text: str) -> None:
    assert fill(template, {"x": value}) == text


@pytest.mark.parametrize(
    ("value", "command"),
    [
        ("-q", "tq do --all -- -q"),
        (["n1", "n 2"], "tq do n1 'n 2' --all"),
        ({"unique_key": "{}", "type": "-t"}, "tq do --unique-key '{}' --type -t --all"),
    ],
)
def test_command_is_quoted(value: object, command: str) -> None:
    assert fill_command("tq do {x} --all", {"x": value}) == command
