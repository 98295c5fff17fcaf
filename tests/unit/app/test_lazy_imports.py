"""Whatever runs an app's tasks loads the project's lazy imports, and no lazily imported library."""

import json
import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

CORE = "from tq import App\napp = App()\n"
BILLING = "from core import app\n@app.cron('@daily')\n@app.task(name='charge')\ndef charge() -> None: ...\n"
MAIN = "from core import app\n@app.task(name='checkout')\ndef checkout() -> None: ...\n"
LOAD = "from tq.worker.handlers import load; handlers = load('tasks').handlers"
REPORT = "import json, sys, core; print(json.dumps([sorted(handlers.types), len(core.app.crons), sorted(sys.modules)]))"
PACKAGE = {"shop/__init__.py": "", "shop/billing.py": BILLING}

# The imports of the worker's module, and the project's other files.
SPELLINGS = {
    "from": ("lazy from billing import charge", {"billing.py": BILLING}),
    "import": ("lazy import billing", {"billing.py": BILLING}),
    "submodule": ("lazy import shop.billing\nlazy import shop.other", PACKAGE | {"shop/other.py": ""}),
    "alias": ("lazy import shop.billing as pay", PACKAGE),
    "from a package": ("lazy from shop import billing", PACKAGE),
    "namespace package": ("lazy from shop.billing import charge", {"shop/billing.py": BILLING}),
    "relative": ("import shop", PACKAGE | {"shop/__init__.py": "lazy from . import billing"}),
    "export": ("lazy from shop import charge", PACKAGE | {"shop/__init__.py": "lazy from .billing import charge"}),
    "transitive": ("lazy import views", {"views.py": "lazy import billing", "billing.py": BILLING}),
    "cycle": ("lazy import billing", {"billing.py": f"lazy from tasks import checkout\n{BILLING}"}),
    "list of names": ("__lazy_modules__ = ['billing']\nimport billing", {"billing.py": BILLING}),
    "installed project": (
        "from shop import orders",
        {
            "site-packages/shop/__init__.py": "",
            "site-packages/shop/orders.py": f"lazy from . import billing\n{MAIN.replace('checkout', 'order')}",
            "site-packages/shop/billing.py": BILLING,
        },
    ),
}


@pytest.fixture
def start(tmp_path):
    def start(imports, files, load=LOAD, options=()):
        for name, text in {"core.py": CORE, "tasks.py": f"{imports}\n{MAIN}", **files}.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        environ = os.environ | {"PYTHONPATH": str(tmp_path / "site-packages"), "TQ_BROKERS": f"unix:{tmp_path}/unused"}
        argv = [sys.executable, *options, "-c", f"{load}\n{REPORT}"]
        process = subprocess.run(argv, cwd=tmp_path, env=environ, capture_output=True, text=True, check=False)
        assert process.returncode == 0, process.stderr
        return *json.loads(process.stdout), process.stderr

    return start


@pytest.mark.parametrize(("imports", "files"), SPELLINGS.values(), ids=SPELLINGS)
def test_tasks_and_schedules_of_a_lazy_import_are_declared(start, imports, files):
    types, schedule_count, _modules, log = start(imports, files)
    assert ("charge" in types, schedule_count, log) == (True, 1, "")


def test_unused_import_is_loaded_if_all_imports_are_lazy(start):
    types, *_ = start("import billing", {"billing.py": BILLING}, options=["-X", "lazy_imports=all"])
    assert "charge" in types


@pytest.mark.parametrize(
    "load",
    [
        "import tasks, tq.testing.worker; handlers = tq.testing.worker.unpack_app(tasks.app)[0]",
        "import tasks, tq.app.embedded.run as loading; handlers = loading.load_app(tasks.app, {})[0].handlers",
    ],
    ids=["test broker", "embedded worker"],
)
def test_other_workers_load_it_too(start, load):
    types, *_ = start(*SPELLINGS["from"], load)
    assert "charge" in types


def test_submitter_does_not_load_it(start):
    load = (
        "import sys, tasks; tasks.checkout.task(); assert 'billing' not in sys.modules; handlers = tasks.app.handlers"
    )
    start(*SPELLINGS["from"], load)


def test_libraries_stay_unloaded(start):
    files = {
        "site-packages/sdk/__init__.py": "",
        "site-packages/sdk/errors.py": "",
        "site-packages/single.py": "",
        "site-packages/exported.py": "",
        "vendored/__init__.py": "",
        "vendored-1.dist-info/RECORD": "vendored/__init__.py,,\n",
        "helpers.py": "lazy import exported",
    }
    imports = "lazy from sdk import errors\nlazy import single, vendored, mailbox\nlazy from helpers import exported"
    _types, _count, modules, _log = start(imports, files)
    assert {"sdk", "single", "exported", "vendored", "mailbox", "helpers"} & set(modules) == {"helpers"}


def test_package_keeps_an_export_that_is_named_like_its_module(start):
    files = {"shop/__init__.py": "lazy from .charge import charge", "shop/charge.py": BILLING}
    start("import shop", files, f"{LOAD}\nfrom shop import charge\nassert charge.name == 'charge'")


@pytest.mark.parametrize("code", ["import missing_library", "raise SystemExit(3)", "1 / 0", "def"])
def test_failure_is_logged_once_and_spares_the_other_imports(start, code):
    imports = "lazy from admin import one, two\nlazy import billing, optional_library"
    types, _count, _modules, log = start(imports, {"admin.py": code, "billing.py": BILLING})
    assert (types, len(log.splitlines()), "admin" in log) == (["charge", "checkout"], 1, True)
