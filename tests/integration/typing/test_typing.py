"""mypy and pyright must accept ``right*.py`` and reject each marked line of ``wrong*.py``."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
FILES = sorted([*HERE.glob("right*.py"), *HERE.glob("wrong*.py")])
ErrorCodes = dict[str, dict[int, set[str]]]
"""Error codes by file and line."""


def expected_errors(checker_index: int) -> ErrorCodes:
    """Return the marked errors for one checker: 0 for mypy, 1 for pyright."""
    found: ErrorCodes = {path.name: {} for path in FILES}
    for path in FILES:
        for line, text in enumerate(path.read_text().splitlines(), 1):
            comment = re.search(r"  # error: (.+?)(?:  #.*)?$", text)
            if comment:
                found[path.name][line] = set(comment[1].split(", ")[checker_index].split())
    return found


def run_mypy() -> ErrorCodes:
    argv = [
        sys.executable,
        "-m",
        "mypy",
        "--strict",
        "--python-version=3.15",
        "--no-error-summary",
        "--hide-error-context",
    ]
    done = subprocess.run(
        [*argv, *(str(path.relative_to(ROOT)) for path in FILES)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
    )
    assert done.returncode in (0, 1), done.stdout + done.stderr
    found: ErrorCodes = {path.name: {} for path in FILES}
    for path, line, code in re.findall(
        r"^tests/integration/typing/(\w+\.py):(\d+): error: .*\[([\w-]+)\]$", done.stdout, re.MULTILINE
    ):
        if code != "unused-ignore":  # Disabling this code would keep mypy from using the cache of `make check`.
            found[path].setdefault(int(line), set()).add(code)
    return found


def run_pyright(tmp_path: Path) -> ErrorCodes:
    """Run pyright in a separate project directory, as a user would."""
    for path in FILES:
        shutil.copy(path, tmp_path)
    config = tmp_path / "pyrightconfig.json"
    config.write_text(json.dumps({"typeCheckingMode": "standard", "pythonVersion": "3.15", "extraPaths": [str(ROOT)]}))
    done = subprocess.run(
        [sys.executable, "-m", "pyright", "--outputjson", "--pythonpath", sys.executable, "-p", str(config)],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
    )
    assert done.returncode in (0, 1), done.stdout + done.stderr
    found: ErrorCodes = {path.name: {} for path in FILES}
    for one in json.loads(done.stdout)["generalDiagnostics"]:
        if one["severity"] == "error":
            line = one["range"]["start"]["line"] + 1
            found[Path(one["file"]).name].setdefault(line, set()).add(one.get("rule", one["message"]))
    return found


def format_errors(errors: ErrorCodes) -> list[str]:
    return [
        f"{name}:{line}: {' '.join(sorted(codes))}" for name in errors for line, codes in sorted(errors[name].items())
    ]


def test_mypy() -> None:
    assert format_errors(run_mypy()) == format_errors(expected_errors(0))


def test_pyright(tmp_path: Path) -> None:
    assert format_errors(run_pyright(tmp_path)) == format_errors(expected_errors(1))


def test_each_wrong_line_lists_its_expected_errors() -> None:
    for number in (0, 1):
        lines = {name: len(found) for name, found in expected_errors(number).items()}
        assert lines["right.py"] == lines["right_clients.py"] == 0
        assert lines["wrong.py"] > 20
        assert lines["wrong_clients.py"] > 10
