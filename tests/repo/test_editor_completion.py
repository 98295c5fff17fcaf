"""Editors offer no deprecated alias, and only the documented members of ``Context``.

``tests/integration/typing/wrong_hidden.py`` confirms with mypy and pyright that such members are invisible.
"""

import ast
import inspect
import re
from collections.abc import Iterator

import tq
from tests.repo.sources import FILES, ROOT
from tq.attempt.info import AttemptInfo

HIDDEN_MIXINS = "tq/worker/attempts/old_names.py"


def type_checked_nodes(node: ast.AST) -> Iterator[ast.AST]:
    if not (isinstance(node, ast.If) and ast.unparse(node.test) == "not TYPE_CHECKING"):
        yield node
        for child in ast.iter_child_nodes(node):
            yield from type_checked_nodes(child)


def test_type_checkers_see_no_renamed_attribute() -> None:
    texts = {path: (ROOT / path).read_text("utf-8") for path in FILES if path != HIDDEN_MIXINS}
    visible = [
        f"{path}:{node.lineno}"
        for path, text in texts.items()
        if "renamed_attribute(" in text
        for node in type_checked_nodes(ast.parse(text))
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "renamed_attribute"
    ]
    assert visible == [], "Put these aliases under `if not TYPE_CHECKING`."


def test_type_checkers_see_exactly_the_documented_members_of_context() -> None:
    visible = {name for cls in (tq.Context, AttemptInfo) for name in vars(cls) if not name.startswith("_")}
    attributes = set(re.findall(r"^    (\w+): ", inspect.getdoc(tq.Context), re.MULTILINE))
    assert {name for name in visible if not getattr(tq.Context, name).__doc__} == attributes
    assert visible.isdisjoint({"cancel", "ensure_step_log", "id_seed", "side_state"})
