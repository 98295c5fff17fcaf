"""No example that a reader might copy has an option without an effect."""

import re

import pytest

from tests.repo.files import ROOT

EXEMPT = ("docs/releases/", "docs/internals/decisions/")
"""These pages explain the options."""
NEEDLESS_OPTION = re.compile(r"""\b(?:wait_for_cleanup|\w+_on_commit)(?:=|["']: )True""")


def test_examples_rely_on_the_defaults():
    paths = [ROOT / "README.md", *(path for name in ("docs/**/*.md", "docs/**/*.py") for path in ROOT.glob(name))]
    found = {
        name: options
        for path in paths
        if not (name := path.relative_to(ROOT).as_posix()).startswith(EXEMPT)
        and (options := NEEDLESS_OPTION.findall(path.read_text(encoding="utf-8")))
    }
    assert found == {}


@pytest.mark.parametrize(
    ("text", "is_needless"),
    [
        ('"OPTIONS": {"enqueue_on_commit": True}', True),
        ("@app.durable_task(wait_for_cleanup=True)", True),
        ("app = App()", False),
        ("@app.durable_task(wait_for_cleanup=False)", False),
    ],
)
def test_needless_option_is_detected(text, is_needless):
    assert bool(NEEDLESS_OPTION.search(text)) == is_needless
