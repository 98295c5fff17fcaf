"""Every route by which a caller creates a task passes through ``Gate``, so none can miss one of its rules.

A new route also needs a row in ``tests/unit/app/test_routes.py``.
"""

import ast
from pathlib import Path

import tq

ROOT = Path(tq.__file__).parent
ENCODERS = {
    "client/gate.py _encode_submission": "the gate",
    "client/gate.py admit_deferred": "the gate",
    "app/declarations.py describe_task": "a description for the manifest",
    "app/hooks.py _encode_template": "a hook has no caller",
    "calls/options.py check_task_defaults": "validation only",
    "app/task.py check": "validation only",
    "calls/submit.py _would_exceed_request": "it only measures the size",
    "client/restricted_hooks.py _check_headers": "validation only",
    "client/operations/promises.py _send_outcome": "a promise that is completed early never runs",
    "contrib/django/task_options.py validate_options": "validation only",
}


def find_encoders(source):
    """Return the functions in a module that refer to ``tq.client.specs.encode``, under any name."""
    tree, names = ast.parse(source), {"tq.client.specs.encode"}
    for node in ast.walk(tree):
        for alias in node.names if isinstance(node, ast.ImportFrom | ast.Import) else ():
            imported = f"{node.module}.{alias.name}" if isinstance(node, ast.ImportFrom) else alias.name
            if imported == "tq.client.specs.encode":
                names.add(alias.asname or alias.name)
            elif imported == "tq.client.specs":
                names.add(f"{alias.asname or alias.name}.encode")
    return {
        function.name
        for function in ast.walk(tree)
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef)
        for node in ast.walk(function)
        if (isinstance(node, ast.Name) or getattr(node, "attr", None) == "encode") and ast.unparse(node) in names
    }


def test_only_listed_code_encodes_a_task():
    sources = {path.relative_to(ROOT).as_posix(): path.read_text(encoding="utf-8") for path in ROOT.rglob("*.py")}
    importers = {name: text for name, text in sources.items() if "client.specs" in text or "client import" in text}
    encoders = {f"{name} {function}" for name, text in importers.items() for function in find_encoders(text)}
    assert encoders == ENCODERS.keys(), "pass the task to a method of `Gate` instead of `specs.encode`"


def test_the_search_finds_every_spelling():
    for imports, call in [
        ("from tq.client.specs import encode as pack", "pack"),
        ("from tq.client import specs", "specs.encode"),
        ("import tq.client.specs", "tq.client.specs.encode"),
    ]:
        assert find_encoders(f"{imports}\ndef route(): {call}(task)\ndef other(): text.encode()") == {"route"}
