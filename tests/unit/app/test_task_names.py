"""A task's default name is the one under which a worker imports it."""

import subprocess
import sys
from pathlib import Path

import pytest

from tq.app.import_paths import module_name, qualified_name

SCRIPT = "from tq.app.import_paths import qualified_name\ndef send(): ...\nprint(qualified_name(send))\n"


def outer() -> None:
    """Has a name."""


def test_name_includes_the_module() -> None:
    def inner() -> None: ...

    assert qualified_name(outer) == f"{__name__}.outer"
    assert qualified_name(inner) == f"{__name__}.test_name_includes_the_module.<locals>.inner"
    with pytest.raises(AttributeError):
        qualified_name(object())  # type: ignore[arg-type]


@pytest.mark.slow
@pytest.mark.parametrize("how", ["script", "-m"])
def test_main_module_uses_its_importable_name(tmp_path: Path, how: str) -> None:
    package = tmp_path / "shop" / "jobs"
    package.mkdir(parents=True)
    for folder in (package, package.parent):
        (folder / "__init__.py").touch()
    (package / "mail.py").write_text(SCRIPT)
    (tmp_path / "plain.py").write_text(SCRIPT)
    root = str(Path(__file__).parents[3])

    def run(*arguments: str) -> str:
        done = subprocess.run(
            [sys.executable, *arguments],
            cwd=tmp_path,
            env={"PYTHONPATH": root},
            capture_output=True,
            text=True,
            check=True,
        )
        return done.stdout.strip()

    if how == "script":
        assert run("shop/jobs/mail.py") == "shop.jobs.mail.send"
        assert run("plain.py") == "plain.send"
    else:
        assert run("-m", "shop.jobs.mail") == "shop.jobs.mail.send"
        assert run("-c", SCRIPT) == "__main__.send"


def test_package_run_as_main_uses_the_package_name() -> None:
    assert module_name("__main__", "shop.__main__", "/x/shop/__main__.py") == "shop"
    assert module_name("__main__", None, None) == "__main__"
