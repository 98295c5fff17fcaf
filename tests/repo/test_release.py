"""What cannot be released; ``make release`` itself tries what is built."""

from __future__ import annotations

import re
import tomllib

from tests.tools.release import ROOT, refusal
from tq.broker.offline import backup_file
from tq.protocol.messages import PROTOCOL_VERSION
from tq.statemachine import commands
from tq.store.store import STORE_FORMAT

CHANGELOG = "# Changelog\n\n## 0.3.0 - unreleased\n\n## 0.2.0 - 2026-12-22\n"


def test_a_changed_tree_and_a_version_without_a_day_are_refused() -> None:
    assert refusal("0.2.0", CHANGELOG, "") is None
    assert "tq/app.py" in (refusal("0.2.0", CHANGELOG, " M tq/app.py\n") or "")
    for version in ("0.3.0", "0.4.0", "0.2", "0.2.0.1"):
        assert f"does not name {version} " in (refusal(version, CHANGELOG, "") or "")


def test_changelog_version_and_formats_say_the_same() -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"]
    told = re.findall(r"^## (\d\S*) - ", (ROOT / "docs" / "changelog.md").read_text("utf-8"), re.MULTILINE)
    rows = re.findall(r"^\| (\d\S*) \|(.*)\|$", (ROOT / "docs" / "changelog.md").read_text("utf-8"), re.MULTILINE)
    assert [release for release, _formats in rows] == told
    release, formats = rows[0]
    assert release == version
    assert [*map(int, formats.split("|"))] == [commands.FORMAT, STORE_FORMAT, backup_file.FORMAT, PROTOCOL_VERSION]
