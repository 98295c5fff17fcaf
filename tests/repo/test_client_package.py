"""The dependencies of ``tq-client`` (deploy/client/pyproject.toml) are enough to submit tasks."""

import os
import runpy
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
CLIENT: tuple[str, ...] = runpy.run_path(str(ROOT / "deploy" / "client" / "metadata.py"))["CLIENT"]
ALONE = f"""
import sys
from importlib.machinery import PathFinder

class Alone:
    '''Finds what is Python's own or of tq, the packages of a client, and what these need.'''
    def find_spec(self, name, path=None, target=None):
        known = {{*sys.stdlib_module_names, "tq", *{CLIENT}, "attr", "idna", "sniffio", "typing_extensions"}}
        is_known = name.partition(".")[0] in known or name.startswith("_sysconfigdata")
        return PathFinder.find_spec(name, path, target) if is_known else None

sys.meta_path = [finder for finder in sys.meta_path if finder is not PathFinder] + [Alone()]
"""
SUBMITS = """
import asyncio
from tq import App, BrokerUnavailable, group
from tq.model.cron import get_timetable

app = App("127.0.0.1:1", timeout=0.1)

@app.cron("0 3 * * *", tz="Europe/Berlin")
@app.task
def work(number: int = 1) -> int:
    return number

async def main():
    async with app:
        await work.asubmit(2)

for submit in (lambda: work.submit(2), lambda: group(work.task(n) for n in range(2)).submit(), \
lambda: asyncio.run(main())):
    try:
        submit()
    except BrokerUnavailable:
        continue
    raise AssertionError("nobody listens there")
"""


def run_with_client_dependencies(code: str) -> subprocess.CompletedProcess[str]:
    environ = {**os.environ, "PYTHONPATH": str(ROOT)}
    return subprocess.run([sys.executable, "-c", ALONE + code], env=environ, capture_output=True, text=True, timeout=60)


def test_app_submits_with_client_dependencies_only() -> None:
    done = run_with_client_dependencies(SUBMITS)
    assert (done.returncode, done.stderr) == (0, "")


def test_django_app_lists_its_handlers_without_worker_dependencies() -> None:
    program = """
import sys
sys.modules.update(psutil=None, rich=None, structlog=None, trio=None, typer=None)
import tests.unit.contrib.django_site
from tq.contrib.django import app
assert not app.handlers.types
"""
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True, timeout=60)


def test_command_names_the_missing_package() -> None:
    done = run_with_client_dependencies("from tq.cli import program; program()")
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr.startswith("tq: typer is not installed")
    assert "./deploy/client[worker]" in done.stderr


def test_invalid_payload_is_described_with_worker_dependencies_only() -> None:
    program = """
import sys
sys.modules.update(tomli=None)
from tq.cli.options.payload import read_payload
read_payload("{\\u201ca", "shop.order", None)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False, timeout=60)
    assert "typographic quote" in done.stderr
    assert "ModuleNotFoundError" not in done.stderr
