"""docs/reference/api/ has an entry for every name that users call, with a docstring for the site to display."""

import inspect
import re
from pkgutil import resolve_name

import pytest

import tq
from tests.tools.docs.api_reference import ENTRY, GUIDES, INTERNAL, PAGES, update, update_tables
from tq import testing
from tq.calls.options import DECLARATION_OPTIONS, SUBMISSION_OPTIONS, Options, TaskOptions

ENTRIES = [entry for page in PAGES for entry in ENTRY.findall(page.read_text("utf-8"))]


def test_entries_are_current() -> None:
    for page in PAGES:
        assert page.read_text("utf-8") == update(page.read_text("utf-8")), "run `make pages`"


def test_option_tables_in_guides_are_current() -> None:
    for page in GUIDES:
        assert page.read_text("utf-8") == update_tables(page.read_text("utf-8")), "run `make pages`"


@pytest.mark.parametrize(
    ("name", "option"),
    [
        ("tq.App", "task_defaults"),
        ("tq.App", "pause_on"),  # A method's parameter.
        ("tq.Options", "order_key"),
        ("tq.TaskOptions", "executor"),
        ("tq.CronOptions", "overlap"),
        ("tq.Retry", "backoff_base"),
        ("tq.step", "undo"),
    ],
)
def test_options_can_be_read_as_markdown(name: str, option: str) -> None:
    assert f"\n| `{option}` | " in update(f"## `{name}`\n")


@pytest.mark.parametrize(
    ("name", "hidden"), [("tq.App", "reset_after_fork"), ("tq.Client", "clock:"), ("tq.Client", "Client.plan_nodes")]
)
def test_internal_names_are_hidden(name: str, hidden: str) -> None:
    assert hidden not in update(f"## `{name}`\n")


def test_hidden_plumbing_still_exists() -> None:
    """The reference omits these names, but the compatibility policy covers them."""
    for name in INTERNAL["plumbing"]:
        resolve_name(f"tq:{name}")


def test_every_public_name_has_one_entry() -> None:
    names = set(dir(tq)) - set(INTERNAL["plumbing"])
    assert {entry for entry in ENTRIES if entry.count(".") == 1} == {f"tq.{name}" for name in names}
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
