"""The repository's text files and documentation pages."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
FOLDERS = ["tq", "tests", "docs", "cluster", "deploy", ".ci"]
PAGES = sorted([ROOT / "README.md", *(ROOT / "docs").rglob("*.md")])
CHANGELOG = ROOT / "docs" / "releases" / "changelog.md"
TEXTS = {".py", ".md", ".txt", ".toml", ".yml", ".yaml", ".json", ".sh", ".cfg", ""}


def texts() -> list[Path]:
    actual = [path for path in ROOT.iterdir() if path.is_file() and path.suffix in TEXTS and path.name != ".git"]
    for directory in FOLDERS:
        actual += [path for path in (ROOT / directory).rglob("*") if path.is_file() and path.suffix in TEXTS]
    return sorted(path for path in actual if "__pycache__" not in path.parts)


def prose(page: Path) -> str:
    """Return the page's text without code blocks."""
    return re.sub(r"^```.*?^```$", "", page.read_text(encoding="utf-8"), flags=re.MULTILINE | re.DOTALL)


def anchors(page: Path) -> set[str]:
    """Return the anchors that repository hosts make for the page's headings."""
    headings = re.findall(r"^#+ +(.+)$", prose(page), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).strip().replace(" ", "-") for heading in headings}
