"""Every app that a reader might copy selects an edition."""

import re

import pytest

from tests.repo.files import ROOT

EXEMPT = ("docs/releases/", "docs/reference/editions.md", "tq/bench/")
"""The pages that describe older defaults, and programs that are not examples."""
DEFINITION = re.compile(r"\b\w+ = (?:tq\.)?App(\((?:[^()]|\((?:[^()]|\([^()]*\))*\))*\))")


def find_apps_without_edition(text):
    return [match[0] for match in DEFINITION.finditer(text) if "edition=" not in match[1]]


def test_every_example_app_has_an_edition():
    paths = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("docs/**/*.py"), *ROOT.glob("tq/**/*.py")]
    found = {
        name: apps
        for path in paths
        if not (name := path.relative_to(ROOT).as_posix()).startswith(EXEMPT)
        and "App(" in (text := path.read_text(encoding="utf-8"))
        and (apps := find_apps_without_edition(text))
    }
    assert found == {}


@pytest.mark.parametrize(
    ("text", "is_missing"),
    [
        ("app = App()", True),
        ("node = tq.App(\n    codec=Zipped(JsonCodec()),\n)\nother = App(edition=2027)", True),
        ("app = App(middleware=[Tracing()], edition=2027)", False),
        ("Pass it to `App(timeout=)`.", False),
    ],
)
def test_missing_edition_is_detected(text, is_missing):
    assert bool(find_apps_without_edition(text)) == is_missing
