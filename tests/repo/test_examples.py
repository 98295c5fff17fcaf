"""Run the examples in docs/guides/testing.md and the projects in docs/examples."""

import importlib.metadata
import os
import re
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from tests.support.example_warnings import LOG_FORMAT, check_log
from tests.support.programs import require_sdks

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs" / "guides" / "testing.md"
SHOP = ROOT / "docs" / "examples" / "shop"
DURABLE_TASKS = ROOT / "docs" / "examples" / "durable_tasks"
DOCUMENTS = ROOT / "docs" / "examples" / "documents"
MULTI_TENANT = ROOT / "docs" / "examples" / "multi_tenant"


def run_pytest(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run pytest in a subprocess. The plugin is named explicitly unless its entry point is installed."""
    installed = {point.name for point in importlib.metadata.entry_points(group="pytest11")}
    plugin = [] if "tq" in installed else ["-p", "tq.testing.plugin"]
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *plugin, *arguments]
    command += ["-rP", f"--log-format={LOG_FORMAT}"]  # Also show the output of the tests that pass.
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=240, check=False)
    check_log(done.stdout)
    return done


@pytest.mark.parametrize("has_keys", [False, pytest.param(True, marks=pytest.mark.release)])
def test_shop_example_passes(has_keys: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests" / "support"), prepend=os.pathsep)
    done = run_pytest(SHOP, *(["-p", "restricted_keys"] if has_keys else []))
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r"^22 passed", done.stdout, re.MULTILINE), done.stdout


def test_durable_execution_example_passes() -> None:
    done = run_pytest(DURABLE_TASKS)
    assert done.returncode == 0, done.stdout + done.stderr


def test_rate_limit_example_passes() -> None:
    require_sdks()
    done = run_pytest(DOCUMENTS)
    assert done.returncode == 0, done.stdout + done.stderr


def test_language_model_recipe_shows_only_code_from_its_example() -> None:
    page = (ROOT / "docs" / "recipes" / "language-models.md").read_text(encoding="utf-8")
    source = "".join(path.read_text(encoding="utf-8") for path in DOCUMENTS.rglob("*.py"))
    blocks = re.findall(r"^```python\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    assert blocks
    assert [block for block in blocks if block not in source] == []


def test_multi_tenant_example_passes() -> None:
    done = run_pytest(MULTI_TENANT)
    assert done.returncode == 0, done.stdout + done.stderr


def test_multi_tenant_recipe_quotes_the_example() -> None:
    page = (ROOT / "docs" / "recipes" / "multi-tenant.md").read_text(encoding="utf-8")
    blocks = re.findall(r"^```(?:python|js)\n(?:#|//) (\S+)\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    assert len(blocks) == len(re.findall(r"^```(?:python|js)$", page, re.MULTILINE)) > 0
    for name, code in blocks:
        source = (MULTI_TENANT / name).read_text(encoding="utf-8")
        for part in code.split("\n\n"):
            assert any(textwrap.indent(part.strip("\n"), " " * width) in source for width in range(16)), (name, part)


def test_testing_guide_examples_pass(tmp_path: Path) -> None:
    blocks = re.findall(r"^```python\n(.*?)^```$", PAGE.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)
    assert blocks
    (tmp_path / "test_page.py").write_text("\n\n".join(blocks), encoding="utf-8")
    (tmp_path / "pytest.ini").write_text("[pytest]\nfilterwarnings = error\n")
    done = run_pytest(tmp_path, "-c", "pytest.ini", "--rootdir", ".")
    assert done.returncode == 0, done.stdout + done.stderr
    tests = sum(len(re.findall(r"^def test_", block, re.MULTILINE)) for block in blocks)
    assert f"{tests} passed" in done.stdout


def test_shop_tests_detect_a_missing_idempotency_key(tmp_path: Path) -> None:
    """Without its idempotency key, the example's task must fail the example's fault tests."""
    for path in SHOP.rglob("*.py"):
        target = tmp_path / path.relative_to(SHOP)
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_text(path.read_text(encoding="utf-8").replace(", key=current().id", ""), encoding="utf-8")
    (tmp_path / "pyproject.toml").write_text((SHOP / "pyproject.toml").read_text(encoding="utf-8"))
    done = run_pytest(tmp_path, "tests/test_faults.py", "-k", "with_a_key")
    assert done.returncode == 1, done.stdout
    assert "R2" in done.stdout
