"""docs/reference/api/ has an entry for every public name, and every entry has a docstring for the site to display."""

from __future__ import annotations

import inspect
import re
from pkgutil import resolve_name

import tq
from tests.tools.docs.api_reference import ENTRY, PAGES, update
from tq import testing
from tq.app.options import DECLARATION_OPTIONS, SUBMISSION_OPTIONS, Options, TaskOptions

ENTRIES = [entry for page in PAGES for entry in ENTRY.findall(page.read_text("utf-8"))]


def test_summaries_and_links_are_current() -> None:
    for page in PAGES:
        assert page.read_text("utf-8") == update(page.read_text("utf-8")), "run `make pages`"


def test_every_public_name_has_one_entry() -> None:
    assert {entry for entry in ENTRIES if entry.count(".") == 1} == {f"tq.{name}" for name in dir(tq)}
    assert {f"tq.testing.{name}" for name in testing.__all__} <= set(ENTRIES)
    assert len(ENTRIES) == len(set(ENTRIES))


def test_no_entry_names_an_internal_module() -> None:
    nested = [entry for entry in ENTRIES if entry.count(".") > 1]
    assert [entry for entry in nested if not entry.startswith(("tq.testing.", "tq.contrib."))] == []


def test_every_entry_has_a_docstring() -> None:
    assert [entry for entry in ENTRIES if not resolve_name(entry).__doc__] == []


def test_every_task_option_is_documented() -> None:
    docstrings = "\n".join(inspect.getdoc(options) or "" for options in (Options, TaskOptions))
    assert set(re.findall(r"^    (\w+): ", docstrings, re.MULTILINE)) == DECLARATION_OPTIONS | SUBMISSION_OPTIONS
