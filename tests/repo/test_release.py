"""The conditions that block a release. ``make release`` itself tests the built packages."""

import re
import tomllib

from tests.repo.files import CHANGELOG
from tests.tools.release.packages import refusal
from tests.tools.release.pythons import ROOT
from tq.broker.offline import backup_file
from tq.protocol.messages import PROTOCOL_VERSION
from tq.statemachine.log_formats import FORMAT
from tq.store.store import STORE_FORMAT

POLICY = CHANGELOG.with_name("upgrading.md")
NOTES = "## 0.2.0 - 2026-12-22\n"


def test_dirty_tree_or_undated_version_is_rejected() -> None:
    assert refusal("0.2.0", NOTES, "", ["0.2.0"]) is None
    assert "tq/app.py" in (refusal("0.2.0", NOTES, " M tq/app.py\n", ["0.2.0"]) or "")
    assert "does not name 0.3.0 " in (refusal("0.3.0", "## 0.3.0 - unreleased\n", "", ["0.3.0"]) or "")
    for version in ("0.4.0", "0.2", "0.2.0.1"):
        assert f"does not name {version} " in (refusal(version, NOTES, "", [version]) or "")


def test_figures_of_an_older_version_are_rejected() -> None:
    for measured in (["0.1.0"], ["0.1.0", "0.2.0"]):
        assert "0.1.0" in (refusal("0.2.0", NOTES, "", measured) or "")


def test_changelog_and_format_table_match_the_version_and_formats() -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"]
    rows = re.findall(r"^\| (\d\S*) \|[^|]+\|(.*)\|$", POLICY.read_text("utf-8"), re.MULTILINE)
    described = re.findall(r"^## (\S+) - ", CHANGELOG.read_text("utf-8"), re.MULTILINE)
    assert described[0] == version
    assert described == [release for release, _formats in rows[: len(described)]]
    release, formats = rows[0]
    assert release == version
    assert [*map(int, formats.split("|"))] == [FORMAT, STORE_FORMAT, backup_file.FORMAT, PROTOCOL_VERSION]
