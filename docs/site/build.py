"""Build the documentation site into build/docs/site. Run it with ``make docs``.

The pages link to each other and to source files by their paths in the repository. Zensical only reads a directory below
its configuration file, so this script copies the pages and the files that they link to into one, with the same layout.
"""

import os
import re
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BUILD = ROOT / "build" / "docs"
LINK = re.compile(r"\]\(([^)#:\s]+)(?:#[^)\s]*)?\)")
API_PAGES = Path("docs", "reference", "api")
API_ENTRY = re.compile(r"^## `(tq\.[\w.]+)`$.*?(?=^## |\Z)", re.MULTILINE | re.DOTALL)
API_HEADING = re.compile(r"^#+ `(tq\.[\w.]+)`$", re.MULTILINE)
API_ANCHOR = re.compile(r"(?<=\.md#)tq\w+(?=\))")
CONTENTS_ROW = re.compile(r"\| \[(?P<title>.+?)\]\((?P<path>.+?)\) \| (?P<topics>.+) \|")


def site_files() -> set[Path]:
    """Return the pages and every file in the repository that they link to."""
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    pages = [page for page in pages if not any(part.startswith(".") for part in page.relative_to(ROOT).parts)]
    linked = {(page.parent / target).resolve() for page in pages for target in LINK.findall(page.read_text("utf-8"))}
    return {*pages, *(path for path in linked if path.is_file() and path.is_relative_to(ROOT))}


def copy_site_files(directory: Path) -> None:
    for source in site_files():
        copy = directory / source.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(source, copy)


def expand_api_entries() -> None:
    """Replace each entry in the copied API pages with a directive, which also renders attributes and examples.

    The directive's anchors are dotted names, such as ``tq.App`` for ``tqapp``, so the links to them change too.
    """
    names: dict[str, str] = {}
    for page in sorted((BUILD / "pages" / API_PAGES).glob("*.md")):
        text = page.read_text("utf-8")
        for name in API_HEADING.findall(text):
            names.setdefault(name.replace(".", "").lower(), name)
        page.write_text(API_ENTRY.sub(r"::: \1\n\n", text), "utf-8")
    for page in (BUILD / "pages").rglob("*.md"):
        page.write_text(
            API_ANCHOR.sub(lambda anchor: names.get(anchor[0], anchor[0]), page.read_text("utf-8")), "utf-8"
        )


def write_llms_index(site: Path) -> None:
    """Write the table of contents as ``llms.txt``, which links to a Markdown copy of each page."""
    title, summary = (ROOT / "README.md").read_text("utf-8").split("\n\n")[:2]
    lines = [title, "", "> " + " ".join(summary.split())]
    for line in (ROOT / "docs" / "README.md").read_text("utf-8").splitlines():
        if line.startswith("## "):
            lines += ["", line, ""]
        elif row := CONTENTS_ROW.fullmatch(line):
            lines.append(f"- [{row['title']}](docs/{row['path']}): {row['topics']}")
    copy_site_files(site)
    (site / "llms.txt").write_text("\n".join(lines) + "\n", "utf-8")


def add_diagram_renderer(site: Path, package: Path) -> None:
    """Add Mermaid from its npm package to the pages with a diagram. The theme would load it from another host."""
    script = site / "assets" / "mermaid.min.js"
    with tarfile.open(package) as archive:
        source = archive.extractfile("package/dist/mermaid.min.js")
        assert source is not None
        script.write_bytes(source.read())
    for page in site.rglob("*.html"):
        if 'class="mermaid"' in (html := page.read_text("utf-8")):
            tag = f'<script src="{Path(os.path.relpath(script, page.parent)).as_posix()}"></script>'
            page.write_text(html.replace("</head>", f"{tag}</head>", 1), "utf-8")


def main(mermaid_package: Path) -> int:
    if BUILD.exists():
        shutil.rmtree(BUILD)
    copy_site_files(BUILD / "pages")
    expand_api_entries()
    shutil.copy(Path(__file__).with_name("site.css"), BUILD / "pages")
    config = shutil.copy(Path(__file__).with_name("mkdocs.yml"), BUILD)
    # In strict mode, a link to a missing page or anchor fails the build.
    command = [sys.executable, "-m", "zensical", "build", "--strict", "--config-file", config]
    status = subprocess.run(command, cwd=BUILD, check=False).returncode
    if status == 0:
        write_llms_index(BUILD / "site")
        add_diagram_renderer(BUILD / "site", mermaid_package)
    return status


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
