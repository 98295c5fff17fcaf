"""A map never returns the results of a function that has been edited since."""

import runpy
import sqlite3
from contextlib import closing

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


GLOBALS = """
import argparse, collections, dataclasses, enum, fractions, functools, os, pathlib, re, string, sys, threading, types
from tq import App
app = App()
{definition}

@app.task(name="ask")
def ask(text: str) -> str:
    return str({use})
"""
EDITS = {
    "lower case": ("prompt = 'OLD'", "prompt"),
    "list": ("MESSAGES = [{'role': 'system', 'content': 'OLD'}]", "MESSAGES"),
    "key": ("LABELS = {'OLD': 1}", "list(LABELS)"),
    "set": ("labels = {'a', 'b', 'OLD'}", "sorted(labels)"),
    "class": ("class Prompts:\n    system = 'OLD'", "Prompts.system"),
    "inherited method": ("class A:\n    def get(self): return 'OLD'\nclass B(A): pass", "B().get()"),
    "global of a method": ("p = 'OLD'\nclass A:\n    @staticmethod\n    def get(): return p", "A.get()"),
    "instance": (
        "class A:\n    def get(self): return self.p\na = A()\na.p, a.lock = 'OLD', threading.Lock()",
        "a.get()",
    ),
    "dataclass": ("@dataclasses.dataclass(slots=True)\nclass C:\n    p: str\nconfig = C('OLD')", "config.p"),
    "model": ("import pydantic\nclass C(pydantic.BaseModel):\n    p: str = 'OLD'", "C().p"),
    "enum": ("class Tone(enum.Enum):\n    A = 'OLD'", "Tone.A.value"),
    "argparse": ("args = argparse.Namespace(model='OLD')", "args.model"),
    "other module": ("prompts = types.ModuleType('prompts')\nprompts.SYSTEM = 'OLD'", "prompts.SYSTEM"),
    "template": ("prompt = string.Template('OLD $x')", "prompt.substitute(x=text)"),
    "pattern": ("pattern = re.compile('OLD')", "pattern.sub('', text)"),
    "path": ("folder = pathlib.Path('OLD')", "folder / text"),
    "partial": ("build = functools.partial(str.replace, 'OLD x', 'x')", "build(text)"),
    "lambda": ("p = 'OLD'\nbuild = lambda x: p + x", "build(text)"),
    "default of a helper": ("@functools.cache\ndef build(x, p='OLD'): return p + x", "build(text)"),
    "comprehension": ("p = 'OLD'", "list(p for _ in text)"),
    "next to a credential": ("CONFIG = {'api_key': 'sk-1', 'prompt': 'OLD'}", "CONFIG['prompt']"),
    "around a credential": ("prompt = 'OLD: call with password=hunter2'", "prompt[:3]"),
    "graph": ("nodes = [{'p': 'OLD'} for _ in range(20)]\nfor each in nodes: each['to'] = nodes[:]", "len(nodes)"),
    "shared parts": ("tree = ['OLD']\nfor _ in range(40): tree = [tree, tree]", "len(tree)"),
    "binary": ("blob = 'é OLD'.encode()", "len(blob)"),
    "huge integer": ("BIG = 10**5_000 + ord('OLD'[0])", "BIG % 97"),
    "huge parts": ("big = 10**5_000 + ord('OLD'[0])\nparts = [fractions.Fraction(big, 3), range(big)]", "len(parts)"),
    "cycle": ("parts = ['OLD']\nparts.append(parts)", "parts[0]"),
}
HARMLESS = {
    "name of a parameter": ("text = 'OLD'", "text"),
    "name of an attribute": ("upper = 'OLD'", "text.upper()"),
    "unused option": ("args = argparse.Namespace(model='a', input='OLD')", "args.model"),
    "docstring": ("class A:\n    'OLD'\n    def get(self):\n        'OLD'", "A().get()"),
    "credential": ("password = 'OLD'", "len(password)"),
    "nested credential": ("config = {'db': {'url': 'postgres://me:OLD@db/a'}, 'secrets': ['OLD']}", "len(config)"),
    "header": ("headers = [('Authorization', 'Bearer OLD')]", "len(headers)"),
    "generated token": ("token = 'OLD' + '4eC39HqLyjWDarjtT1zdp7dc'", "len(token)"),
    "parameter": ("dsn = 'host=db password=OLD'", "len(dsn)"),
    "binary credential": ("secret = 'é OLD'.encode()", "len(secret)"),
    "secret type": ("import pydantic\nvalue = pydantic.SecretStr('OLD')", "value"),
    "client": ("lock, other = threading.Lock(), object()", "bool(lock and other and app and os.environ and sys.argv)"),
}


@pytest.fixture
def load(tmp_path):
    def load(definition, use, version):
        path = tmp_path / f"job{len(list(tmp_path.iterdir()))}.py"
        path.write_text(GLOBALS.format(definition=definition.replace("OLD", version), use=use))
        job = runpy.run_path(str(path))

        def run(*inputs, **options):
            with inline(job["app"]):
                return job["ask"].map(inputs or ["a"], store=tmp_path / "answers.db", progress=False, **options)

        return run

    return load


@pytest.mark.parametrize("case", EDITS)
def test_edit_of_a_global_conflicts(load, case):
    first = load(*EDITS[case], "old")()
    assert load(*EDITS[case], "old")() == first
    with pytest.raises(Conflict, match="uses `"):
        load(*EDITS[case], "new")()


def test_global_that_differs_in_each_run_gets_a_remedy_that_works(load, monkeypatch):
    load("run_id = 'OLD'", "run_id", "old")()
    with pytest.raises(Conflict, match=r"uses `run_id`.*differs in each run.*environment variable"):
        load("run_id = 'OLD'", "run_id", "new")()
    fixed = ("os.environ['TQ_TEST_RUN_ID'] = 'OLD'", "os.environ['TQ_TEST_RUN_ID']")
    monkeypatch.setenv("TQ_TEST_RUN_ID", "")  # This restores the environment afterwards.
    assert load(*fixed, "new")(keep_results=True) == load(*fixed, "newer")() == ["old"]


@pytest.mark.parametrize("case", HARMLESS)
def test_other_globals_leave_no_trace_in_the_file(load, case, tmp_path):
    def read_hashes():
        with closing(sqlite3.connect(tmp_path / "answers.db")) as db:
            return db.execute("SELECT * FROM globals").fetchall()

    first = load(*HARMLESS[case], "old")(), read_hashes()
    assert (load(*HARMLESS[case], "new")(), read_hashes()) == first


def test_hash_of_an_unrecognized_secret_depends_on_code_that_the_file_lacks(load, tmp_path):
    def read_hashes(use):
        load("pin = '1234'", use, "")(keep_results=True)
        with closing(sqlite3.connect(tmp_path / "answers.db")) as db:
            return db.execute("SELECT hash FROM globals").fetchall()

    assert read_hashes("len(pin)") != read_hashes("bool(pin)")


def test_global_that_the_calls_change_does_not_conflict(load):
    counter = "seen = collections.Counter()", "seen.update(text)"
    run = load(*counter, "")
    assert run("a") == run("b") == run("c") == load(*counter, "")("d")


def test_file_without_hashes_of_globals_resumes(run, tmp_path):
    with closing(sqlite3.connect(tmp_path / "answers.db")) as db, db:
        db.execute("DROP TABLE globals")
        assert db.execute("SELECT hash FROM code").fetchall() == [
            ("84cecf862669eb4c35a9ac9206a05d8b993f467b7d8555c537830e6662723ecb",)
        ]
    assert run(SOURCE) == (["small: label A"], 0)
