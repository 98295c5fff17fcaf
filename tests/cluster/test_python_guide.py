"""The API reference lists every task option."""

from __future__ import annotations

import re

from tests.cluster.processes import ROOT
from tq.app.options import DECLARED, SUBMITTED


def test_each_option_stands_in_the_reference() -> None:
    """Those of a declaration beside those of any submit."""
    page = (ROOT / "docs" / "api.md").read_text()
    sections = [page.split(f"\n### {name}\n")[1].split("\n### ")[0] for name in ("Options", "TaskOptions")]
    shown = {
        name
        for row in re.findall(r"^- (.+?): ", "\n".join(sections), re.MULTILINE)
        for name in re.findall(r"`(\w+)`", row)
    }
    assert shown == DECLARED | SUBMITTED
