"""The borders of the house: who imports whom, and who may touch the world.
``python -m tests.repo.test_layers`` reports sizes.

Theory. A file is read as a tree (``ast``), never imported. Of each we take what it *uses*: the modules of ours that it
imports, and every dotted name of another module, as far as it is written (``os.environ``, ``time.monotonic``,
``trio``). What stands under TYPE_CHECKING counts too: to know a type is to know the module.

- ROOMS says which rooms a room may import; ROOMS_NARROW, through which doors only.
- PURE names what any file may use: it gives the same answer for the same arguments, always and everywhere.
- Everything else is a door to the world, and DOORS says which rooms have it. So a new dependency cannot come in by the
  window, and files may be added, split and moved within a room without a word here.
- CORE may use no door at all, and is held to more: it decides the same on every node.

Rejected: a list of what is banned (what nobody thought of is allowed); regular expressions (blind to ``as``, and they
find comments); ruff alone (it bans calls, but knows no rooms).
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from fnmatch import fnmatch
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FILES = sorted(path.relative_to(ROOT).as_posix() for path in (ROOT / "tq").rglob("*.py"))

# ---- who imports whom --------------------------------------------------------------------------------

LEAVES = {"errors", "leaks", "limits", "words"}
BYTES = LEAVES | {"cbor", "documents", "rates", "spec", "task_options"}

ROOMS: dict[str, set[str]] = {
    "leaks": set(),
    "errors": {"leaks"},
    "limits": set(),
    "words": set(),
    "cursors": set(),
    "uploads": {"limits"},
    "loops": set(),
    "moved": set(),
    "times": set(),
    "world": set(),
    "revision": set(),
    "version": set(),
    "verdicts": set(),
    "metrics": set(),
    "near": set(),
    "command_line": set(),
    "nodes": {"command_line", "limits", "times", "words"},
    "problems": {"command_line", "nodes", "times"},
    "cbor": {"limits"},
    "auth": {"errors", "world"},
    "rates": {"errors", "limits"},
    "task_options": {"limits"},
    "steps": {"cbor"},
    "documents": {"limits", "task_options", "words"},
    "spec": LEAVES | {"cbor", "rates", "task_options"},
    "cron": LEAVES,
    "config": LEAVES | {"command_line", "saved"},
    "replacing": set(),
    "saved": {"limits"},
    "log_lines": {"command_line"},
    "logs": {"command_line", "errors", "leaks", "log_lines"},
    "user_logging": {"command_line", "leaks", "log_lines", "logs"},
    "protocol": LEAVES | {"cbor"},
    "store": LEAVES | {"world"},
    "machine": BYTES | {"auth", "cursors", "store"},
    "dial": LEAVES | {"auth", "protocol", "saved", "world"},
    "raft": LEAVES | {"cbor", "world", "protocol"},
    "client": BYTES | {"steps", "auth", "cursors", "times", "cron", "dial", "loops", "world", "protocol", "verdicts"},
    "worker": BYTES
    | {"steps", "dial", "loops", "world", "protocol", "verdicts", "logs", "revision", "user_logging", "version"}
    | {"command_line", "log_lines"},
    "app": LEAVES | {"client", "dial", "loops", "spec", "steps", "verdicts", "worker", "world"},
    "samples": {"worker", "verdicts"},
    "broker": BYTES
    | {
        "auth",
        "cron",
        "uploads",
        "world",
        "protocol",
        "store",
        "machine",
        "raft",
        "config",
        "logs",
        "metrics",
        "problems",
        "revision",
        "saved",
        "version",
    },
    "cli": LEAVES
    | {
        "auth",
        "times",
        "nodes",
        "problems",
        "near",
        "cron",
        "protocol",
        "client",
        "command_line",
        "config",
        "replacing",
        "revision",
        "saved",
        "documents",
        "task_options",
        "version",
        "world",
        "broker",
        "worker",
        "bench",
        "dev",
        "logs",
        "sim",
        "web",
        "contrib",
    },
    "web": LEAVES
    | {
        "auth",
        "command_line",
        "times",
        "nodes",
        "problems",
        "near",
        "client",
        "dial",
        "protocol",
        "saved",
        "spec",
        "documents",
        "task_options",
        "uploads",
        "version",
        "world",
    },
    "dev": LEAVES,
    "sim": BYTES
    | {"auth", "world", "protocol", "store", "machine", "raft", "broker", "client", "worker", "config", "verdicts"},
    "testing": BYTES
    | {
        "world",
        "config",
        "logs",
        "verdicts",
        "protocol",
        "store",
        "machine",
        "broker",
        "client",
        "worker",
        "sim",
        "steps",
    },
    "bench": BYTES | {"auth", "world", "protocol", "store", "machine", "client", "worker", "version", "tq"},
    "contrib": LEAVES
    | {
        "log_lines",
        "user_logging",
        "app",
        "client",
        "cron",
        "loops",
        "worker",
        "verdicts",
        "version",
        "protocol",
        "spec",
        "dial",
        "times",
        "world",
        "logs",
    },
    "tq": {"app", "client", "errors", "moved", "verdicts", "worker"},
}
"""Room -> rooms it may import, besides itself. A file right under tq/ is a room; ``tq`` is tq/__init__.py."""

ROOMS_NARROW: dict[tuple[str, str], set[str]] = {
    ("machine", "auth"): {"tq.auth.permissions"},
    ("machine", "store"): {"tq.store.txn", "tq.store.tables", "tq.store.keys"},  # what is stored, never how
    ("raft", "protocol"): {"tq.protocol.frames"},
    ("cli", "protocol"): {"tq.protocol.addresses"},
    ("contrib", "protocol"): {"tq.protocol.outcomes"},
    ("contrib", "user_logging"): {"tq.observability.log_bridge.failure_guard"},
    ("contrib", "dial"): {"tq.net.connect"},
    ("cli", "broker"): {"tq.broker.run", "tq.broker.server.addresses", "tq.broker.offline"},
    ("cli", "dev"): {"tq.devserver.run"},
    ("cli", "web"): {"tq.web.server"},
    ("web", "protocol"): {"tq.protocol.outcomes", "tq.protocol.messages"},
    ("web", "dial"): {"tq.net.options"},
    ("cli", "contrib"): {"tq.contrib.outbox"},
    ("cli", "sim"): {"tq.sim.verify"},
    ("cli", "worker"): {"tq.worker.run"},
    ("samples", "worker"): {"tq.worker.handlers", "tq.worker.context"},  # as users' modules
    ("bench", "worker"): {"tq.worker.handlers", "tq.worker.context"},
}
"""(room, imported room) -> the only modules of it, or folders."""

# ---- what anybody may use ------------------------------------------------------------------------------

PURE = {
    "__future__", "abc", "array", "base64", "binascii", "bisect", "collections", "contextlib", "copy", "dataclasses", "decimal", "difflib", "enum",
    "errno", "fractions", "functools", "graphlib", "hashlib", "heapq", "hmac", "inspect", "io.BytesIO", "ipaddress", "itertools", "json",
    "math", "numbers", "operator", "re", "reprlib", "shlex", "statistics", "string", "struct", "sys.byteorder", "sys.maxsize", "tomllib", "traceback", "types", "typing",
    "uuid.UUID",
    "attrs", "cattrs", "crc32c", "sortedcontainers",
}  # fmt: skip
"""Names, or beginnings of dotted names."""

# ---- who does I/O ----------------------------------------------------------------------------------------

DOORS: dict[str, set[str]] = {
    "world": {"time.monotonic", "time.monotonic_ns", "time.thread_time", "time.time_ns", "random.SystemRandom", "os", "fcntl"},  # clocks, randomness and disks of all others
    "revision": {"pathlib", "subprocess", "threading"},
    "version": {"importlib.metadata"},
    "loops": {"sys"},
    "moved": {"importlib", "sys", "warnings"},
    "times": {"datetime"},
    "dial": {"builtins.open", "logging.getLogger", "os", "pathlib", "select", "socket", "ssl", "urllib.parse", "warnings"},
    "config": {"pathlib", "os"},
    "replacing": {"builtins.open", "fcntl", "os", "shutil", "stat", "sys", "tempfile"},
    "saved": {"builtins.open", "os"},
    "logs": {"contextvars", "io", "logging", "os", "structlog", "sys", "threading", "warnings"},
    "log_lines": {"logging", "structlog", "sys", "traceback"},
    "user_logging": {"inspect", "io", "logging", "signal", "structlog", "sys", "threading", "traceback", "weakref"},
    "cbor": {"cbor2"},
    "cron": {"cronsim", "datetime", "importlib.resources", "tzdata", "zoneinfo"},  # zones of the package tzdata, never of the machine
    "auth": {"bcrypt"},
    "store": {"lmdb", "os", "fcntl", "threading"},
    "raft": {"socket", "ssl", "trio", "threading", "queue", "pysyncobj", "structlog.get_logger"},
    "broker": {
        "builtins.print", "concurrent.futures", "gc", "h11", "importlib.util.find_spec", "os", "resource", "shutil", "signal", "socket", "ssl", "structlog.get_logger", "subprocess", "sys",
        "trio",
    },
    "client": {"_thread", "anyio", "asyncio", "contextvars", "datetime", "os", "queue", "select", "socket", "sys", "threading", "warnings", "weakref"},
    "worker": {
        "annotationlib", "asyncio", "concurrent.futures", "contextvars", "ctypes", "gc", "importlib", "locale", "logging.__file__", "mmap", "os", "platform", "psutil", "queue", "resource", "signal", "socket",
        "structlog.get_logger", "subprocess", "sys", "sysconfig", "threading", "trio", "warnings", "weakref", "zlib",
    },
    "app": {"annotationlib", "anyio", "contextvars", "datetime", "os", "pathlib", "sys", "threading", "warnings"},
    "cli": {
        "codecs", "cryptography", "datetime", "importlib.import_module", "os", "pathlib", "rich", "shutil", "socket", "subprocess", "sys", "textwrap", "threading", "typer", "warnings", "yaml",
    },
    "web": {"anyio", "google.protobuf", "grpc", "grpc_health", "grpc_reflection", "jinja2", "markupsafe", "os", "pathlib", "socket", "ssl", "starlette", "structlog.get_logger", "urllib.parse", "uvicorn", "zlib"},
    "dev": {"atexit", "os", "pathlib", "shutil", "signal", "socket", "subprocess", "sys", "tempfile", "threading", "trio"},
    "sim": {"random.Random"},  # seeded: plays the world's
    "testing": {
        "anyio", "asyncio", "datetime", "importlib", "pytest", "queue", "random.Random", "selectors", "threading", "trio",
    },
    "contrib": {
        "amqp", "argparse", "asgiref", "asyncio", "billiard", "celery", "concurrent.futures", "contextvars", "datetime", "django", "importlib", "kombu", "logging", "opentelemetry", "os", "psycopg", "pydantic", "pydantic_ai", "queue", "select", "sentry_sdk", "signal", "socket", "sqlalchemy", "sqlite3", "starlette", "sys",
        "threading", "traceback", "trio", "urllib.parse", "uuid", "weakref",
    },
    "tq": {"importlib.import_module", "sys"},
}  # fmt: skip
"""Room -> names, or beginnings of dotted names, that it may use besides those of PURE."""

FREE = {"bench"}
"""Rooms that measure the real world by real clocks."""

NEVER_ELSEWHERE = {"os.urandom": "use world.Random", "time": "use world.Clock"}
"""Also where the rest of ``os`` may be used."""

NEVER = {
    "random.random": "use world.Random",
    "multiprocessing": "tq/worker/executors/processes.py says why",
    "pickle": "runs whatever the bytes say",
    "marshal": "as pickle",
    "shelve": "as pickle",
    "secrets": "use world.Random",
    "builtins.eval": "no",
    "builtins.exec": "no",
    "builtins.__import__": "write an import",
    "tests": "the product does not know its tests",
    "cluster": "tools round the product use it, never the other way",
}
"""No file at all; why, or what instead."""

CORE = [
    "tq/auth/api_keys.py", "tq/auth/permissions.py", "tq/util/redact.py", "tq/errors.py", "tq/limits.py", "tq/model/enums.py", "tq/model/cbor.py", "tq/model/task_spec.py", "tq/model/task_options.py", "tq/model/admin_options.py", "tq/model/step_record.py", "tq/verdicts.py",
    "tq/statemachine/*", "tq/protocol/*",
    "tq/store/keys.py", "tq/store/tables.py", "tq/store/txn.py", "tq/store/store.py", "tq/store/digest.py", "tq/store/memory.py",
    "tq/raft/node.py", "tq/raft/commit_queue.py", "tq/raft/candidate.py", "tq/raft/log/journal.py", "tq/raft/log/records.py", "tq/raft/log/recovery.py",
    "tq/raft/log/segments.py", "tq/raft/log/term_store.py", "tq/raft/membership/bootstrap.py", "tq/raft/membership/other_clusters.py", "tq/raft/membership/removal_marker.py", "tq/raft/transport/handshake.py",
    "tq/raft/transport/frames.py", "tq/raft/transport/send_queue.py", "tq/raft/transport/peer_connection.py", "tq/raft/transport/peer_table.py",
    "tq/broker/authz/*", "tq/broker/replica/*", "tq/broker/cluster/*", "tq/broker/handlers/*", "tq/broker/leader/*", "tq/broker/replica/*",
    "tq/broker/stats/*", "tq/broker/replica/*", "tq/broker/core/requester.py", "tq/broker/core/connection.py", "tq/broker/core/context.py", "tq/broker/cluster_member.py", "tq/broker/bootstrap_responder.py",
    "tq/broker/core/framing.py", "tq/broker/stats/prometheus.py",
    "tq/client/core.py", "tq/client/effects.py", "tq/client/operations/base.py", "tq/client/operations/submits.py", "tq/client/operations/tasks.py",
    "tq/client/middleware.py", "tq/client/decode.py", "tq/client/models.py",
    "tq/worker/core.py", "tq/worker/session/schedules.py", "tq/worker/attempts/prefetch.py", "tq/worker/attempts/tracker.py", "tq/worker/attempts/attempt.py", "tq/worker/session/retransmit.py", "tq/worker/attempts/outcomes.py", "tq/worker/executors/pipe_protocol.py",
]  # fmt: skip
"""Deterministic: what comes out is decided by what goes in. No door, no coroutine, no order that differs by process."""

CORE_DOORS = {"cbor2": ["tq/model/cbor.py"]}
"""Libraries without a will of their own."""

USERS_CODE = {"worker", "app", "user_logging", "log_lines"}
"""Rooms where everything may be caught, because it may be raised: by handlers and all else that is users' code."""

BEHIND_THE_WALL = [
    "tq/raft/pysyncobj_adapter.py",
    "tq/sim/disk.py",
    "tq/testing/trio_order.py",
    "tq/contrib/django/async_transactions.py",
    "tq/contrib/celery_transport/parent_checks.py",
]
"""Where private names of others are used: of PySyncObj, checked at import; of a second disk of the same class; a
switch of trio that tools for tests use; asgiref, which has no public way to find the thread that is waiting in
``async_to_sync``; Celery, which has no public hook for its check of a result's parents."""

NAMED_TUPLES = {"_replace", "_asdict", "_fields", "_make"}

BROAD = {"Exception", "BaseException"}


# ---- reading a file ------------------------------------------------------------------------------------


@dataclass
class Source:
    """One file of tq, as far as the rules ask. Lists are of (line, name)."""

    path: str
    tree: ast.Module
    imports: list[tuple[int, str]] = field(default_factory=list)  # modules of ours
    uses: list[tuple[int, str]] = field(default_factory=list)  # names of other modules and of builtins

    @property
    def room(self) -> str:
        return room_of(module_of(self.path))


def module_of(path: str) -> str:
    """tq/a/b.py -> tq.a.b, tq/a/__init__.py -> tq.a"""
    return path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def room_of(module: str) -> str:
    if module == "tq.__main__":
        return "cli"  # another way in
    return module.split(".")[1] if "." in module else "tq"


MODULES = {module_of(path) for path in FILES}


def read(path: str, text: str) -> Source:
    source = Source(path, ast.parse(text, path))
    names: dict[str, str] = {}  # as written here -> as it is called
    for node in ast.walk(source.tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                names[alias.asname or alias.name.split(".")[0]] = (
                    alias.name if alias.asname else alias.name.split(".")[0]
                )
                _take(source, node.lineno, alias.name, "")
        elif isinstance(node, ast.ImportFrom):
            module = node.module or ""
            if node.level:
                above = module_of(path).split(".")[: -node.level]
                module = ".".join([*above, module]).rstrip(".")
            for alias in node.names:
                names[alias.asname or alias.name] = f"{module}.{alias.name}"
                _take(source, node.lineno, module, alias.name)
    for node in ast.walk(source.tree):
        dotted = _dotted(node)
        if dotted is not None and dotted[0] in names:
            source.uses.append((node.lineno, ".".join([names[dotted[0]], *dotted[1:]])))
        elif isinstance(node, ast.Name) and node.id in BUILTINS and node.id not in names:
            source.uses.append((node.lineno, f"builtins.{node.id}"))
    source.uses = [(line, name) for line, name in source.uses if name.split(".")[0] != "tq"]
    return source


BUILTINS = {"open", "print", "input", "eval", "exec", "__import__", "breakpoint"}


def _take(source: Source, line: int, module: str, name: str) -> None:
    """``from module import name``, or ``import module`` with an empty name."""
    full = f"{module}.{name}" if name else module
    if module.split(".")[0] != "tq":
        # ``import os`` alone is no use; ``from os import open`` is one, and ``import pysyncobj.syncobj`` runs it.
        if name or "." in module:
            source.uses.append((line, full))
    else:
        source.imports.append((line, full if full in MODULES else module))


def _dotted(node: ast.AST) -> list[str] | None:
    """``a.b.c`` as its names; None for what is not such a chain."""
    chain: list[str] = []
    while isinstance(node, ast.Attribute):
        chain.append(node.attr)
        node = node.value
    if not chain or not isinstance(node, ast.Name):
        return None
    return [node.id, *reversed(chain)]


def loaded_with(source: Source) -> set[str]:
    """Modules of ours that are imported when this one is: not those that a function imports, or a type checker."""
    lines = set()
    left: list[ast.AST] = [source.tree]
    while left:
        node = left.pop()
        if isinstance(node, (ast.Import, ast.ImportFrom)):
            lines.add(node.lineno)
        elif isinstance(node, ast.If) and _last_name(node.test) == "TYPE_CHECKING":
            left += node.orelse
        elif not isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
            left += ast.iter_child_nodes(node)
    return {module for line, module in source.imports if line in lines}


@cache
def sources() -> list[Source]:
    return [read(path, (ROOT / path).read_text(encoding="utf-8")) for path in FILES]


# ---- the rules -----------------------------------------------------------------------------------------


def borders(source: Source) -> Iterator[str]:
    room = source.room
    if room not in ROOMS:
        yield f"{source.path}: a new room: say in ROOMS what it may import"
        return
    for line, module in source.imports:
        other = room_of(module)
        if other == room:
            continue
        if other not in ROOMS[room]:
            yield f"{source.path}:{line}: {room} must not import {module}"
        elif not any(_under(module, door) for door in ROOMS_NARROW.get((room, other), {module})):
            doors = ", ".join(sorted(ROOMS_NARROW[room, other]))
            yield f"{source.path}:{line}: {room} must not import {module}; of {other} it has {doors}"


def doors(source: Source) -> Iterator[str]:
    for line, name in source.uses:
        for banned, instead in NEVER.items():
            if _under(name, banned):
                yield f"{source.path}:{line}: {name} is banned: {instead}"
        if source.room in FREE or any(_under(name, pure) for pure in PURE):
            continue
        if source.room != "world":
            for banned, instead in NEVER_ELSEWHERE.items():
                if _under(name, banned):
                    yield f"{source.path}:{line}: {name} is a door: {instead}"
        if not any(_under(name, door) for door in DOORS.get(source.room, ())):
            yield f"{source.path}:{line}: {name} is a door to the world; which rooms may use it stands in DOORS"


def core(source: Source) -> Iterator[str]:
    if not _matches(source.path, CORE):
        return
    for line, name in source.uses:
        if any(_under(name, pure) for pure in PURE):
            continue
        if not any(_under(name, door) and source.path in files for door, files in CORE_DOORS.items()):
            yield f"{source.path}:{line}: {name} in the deterministic core"
    for node in ast.walk(source.tree):
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "hash":
            yield f"{source.path}:{node.lineno}: hash() of text differs from process to process"
        if isinstance(node, (ast.For, ast.comprehension)) and _is_set(node.iter):
            yield f"{source.path}:{node.iter.lineno}: a set has no order to go by; sorted() gives it one"


def coroutines(source: Source) -> Iterator[str]:
    if not _matches(source.path, CORE):
        return
    for node in ast.walk(source.tree):
        if isinstance(node, (ast.AsyncFunctionDef, ast.Await, ast.AsyncFor, ast.AsyncWith)):
            yield f"{source.path}:{node.lineno}: async stands in the shells only"
            return


def handlers(source: Source) -> Iterator[str]:
    """Broad ``except``, and ``contextlib.suppress`` of the same."""
    for node in ast.walk(source.tree):
        if isinstance(node, ast.ExceptHandler) and _is_broad(node.type):
            raises = isinstance(node.body[-1], ast.Raise) and node.body[-1].exc is None
            if not raises and source.room not in USERS_CODE and source.path != "tq/contrib/outbox/relay.py":
                yield f"{source.path}:{node.lineno}: a broad except swallows bugs; name the error, or raise again"
        if isinstance(node, ast.Call) and _last_name(node.func) == "suppress" and any(map(_is_broad, node.args)):
            yield f"{source.path}:{node.lineno}: suppress of everything swallows bugs"


def state(source: Source) -> Iterator[str]:
    for node in ast.walk(source.tree):
        if isinstance(node, ast.Global):
            yield f"{source.path}:{node.lineno}: state of a module: {', '.join(node.names)}; give it to an object"


def privates(source: Source) -> Iterator[str]:
    """``other._name``: what another object keeps to itself. ``x._y`` of a module
    that a door leads to is that door's."""
    if source.path in BEHIND_THE_WALL:
        return
    modules = {name.split(".")[0] for _, name in source.uses}
    for node in ast.walk(source.tree):
        if not isinstance(node, ast.Attribute) or not re.match(r"_[a-z]", node.attr) or node.attr in NAMED_TUPLES:
            continue
        owner = node.value.id if isinstance(node.value, ast.Name) else ast.unparse(node.value)
        if owner not in {"self", "cls", "super()"} | modules:
            yield f"{source.path}:{node.lineno}: {ast.unparse(node)} is private to its object"


RULES = (borders, doors, core, coroutines, handlers, state, privates)


def _under(name: str, beginning: str) -> bool:
    return name == beginning or name.startswith(beginning + ".")


def _matches(path: str, patterns: list[str]) -> bool:
    return any(fnmatch(path, pattern) for pattern in patterns)


def _is_broad(node: ast.expr | None) -> bool:
    if node is None:
        return True
    kinds = node.elts if isinstance(node, ast.Tuple) else [node]
    return any(_last_name(kind) in BROAD for kind in kinds)


def _last_name(node: ast.expr) -> str:
    return node.id if isinstance(node, ast.Name) else node.attr if isinstance(node, ast.Attribute) else ""


def _is_set(node: ast.expr) -> bool:
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
        return node.func.id in ("set", "frozenset")
    return isinstance(node, (ast.Set, ast.SetComp))


# ---- the tests -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.__name__)
def test_the_house_keeps(rule: Callable[[Source], Iterator[str]]) -> None:
    breaches = [breach for source in sources() for breach in rule(source)]
    assert not breaches, "\n" + "\n".join(breaches)


def test_rooms_form_no_circle() -> None:
    order = tuple(TopologicalSorter(ROOMS).static_order())
    assert set(order) == set(ROOMS)
    assert set(DOORS) | USERS_CODE | FREE <= set(ROOMS)


def test_modules_form_no_circle_when_they_load() -> None:
    TopologicalSorter({module_of(source.path): loaded_with(source) for source in sources()}).prepare()


@pytest.mark.parametrize(
    ("text", "modules"),
    [
        ("from tq.statemachine import apply\nimport tq.broker.run", {"tq.statemachine.apply", "tq.broker.run"}),
        ("class A:\n    from tq import limits", {"tq.limits"}),
        ("def f():\n    from tq import limits", set()),
        (
            "if TYPE_CHECKING:\n    from tq import limits\nelse:\n    from tq.model import enums as words",
            {"tq.model.enums"},
        ),
    ],
)
def test_what_loads_with_a_module(text: str, modules: set[str]) -> None:
    assert loaded_with(read("tq/broker/x.py", text)) == modules


def test_each_room_stands_in_the_page() -> None:
    page = (ROOT / "docs" / "architecture.md").read_text(encoding="utf-8")
    table = page.split("\n## Packages\n")[1].split("\n## ")[0]
    shown = set(re.findall(r"`tq/(\w+)(?:\.py|/)`", "\n".join(row.split(" | ")[0] for row in table.splitlines())))
    assert shown == set(ROOMS) - {"tq"}
    assert {room_of(module_of(path)) for path in FILES} == set(ROOMS)


def test_the_core_is_there() -> None:
    """A pattern that matches nothing protects nothing."""
    for pattern in CORE:
        assert any(fnmatch(path, pattern) for path in FILES), pattern


@pytest.mark.parametrize(
    ("path", "text", "told"),
    [
        # borders
        ("tq/statemachine/x.py", "from tq.raft.node import Node", "machine must not import tq.raft.node"),
        ("tq/statemachine/x.py", "from tq import system as world", "machine must not import tq.system"),
        ("tq/statemachine/x.py", "import tq.broker.run as r", "machine must not import tq.broker.run"),
        ("tq/statemachine/x.py", "from tq.store.lmdb_store import LmdbStore", "of store it has tq.store.keys"),
        ("tq/statemachine/x.py", "def f():\n    from tq.store import store", "machine must not import tq.store.store"),
        ("tq/statemachine/x.py", "from ..client import core", "machine must not import tq.client.core"),
        (
            "tq/statemachine/x.py",
            "if TYPE_CHECKING:\n    from tq.sim.disk import SimDisk",
            "machine must not import tq.sim.disk",
        ),
        ("tq/broker/x.py", "from tq.client.core import Core", "broker must not import tq.client.core"),
        ("tq/broker/x.py", "from tq import Client", "broker must not import tq"),
        (
            "tq/client/x.py",
            "from tq.statemachine.tasks.task import Task",
            "client must not import tq.statemachine.tasks.task",
        ),
        ("tq/raft/x.py", "from tq.protocol import messages", "of protocol it has tq.protocol.frames"),
        (
            "tq/cli/x.py",
            "from tq.broker.broker import Broker",
            "of broker it has tq.broker.server.addresses, tq.broker.offline",
        ),
        ("tq/errors.py", "from tq import limits", "errors must not import tq.limits"),
        ("tq/attic/x.py", "", "a new room"),
        # doors
        ("tq/statemachine/x.py", "import time\ntime.time()", "time.time is a door"),
        ("tq/broker/x.py", "import time as t\nt.monotonic()", "time.monotonic is a door"),
        ("tq/broker/x.py", "from time import monotonic", "time.monotonic is a door"),
        ("tq/system.py", "from time import sleep", "time.sleep is a door"),
        ("tq/broker/x.py", "import datetime\ndatetime.datetime.now()", "datetime.datetime.now is a door"),
        ("tq/raft/x.py", "import random\nrandom.randrange(5)", "random.randrange is a door"),
        ("tq/raft/x.py", "import os\nx = os.urandom", "os.urandom is a door"),
        ("tq/raft/x.py", "import uuid\nuuid.uuid4()", "uuid.uuid4 is a door"),
        ("tq/app/x.py", "import socket\nsocket.socket()", "socket.socket is a door"),
        ("tq/raft/x.py", "open('f')", "builtins.open is a door"),
        ("tq/raft/x.py", "f = open", "builtins.open is a door"),
        ("tq/raft/x.py", "from pathlib import Path", "pathlib.Path is a door"),
        ("tq/statemachine/x.py", "print('here')", "builtins.print is a door"),
        ("tq/broker/x.py", "import pysyncobj.syncobj", "pysyncobj.syncobj is a door"),
        ("tq/broker/x.py", "import lmdb\nlmdb.open('f')", "lmdb.open is a door"),
        ("tq/broker/handlers/dispatch.py", "import trio\ntrio.sleep", "trio.sleep in the deterministic core"),
        ("tq/client/x.py", "import pickle\npickle.loads(b'')", "pickle.loads is banned"),
        ("tq/cli/x.py", "import time\ntime.sleep(1)", "time.sleep is a door"),
        (
            "tq/sim/x.py",
            "from tests.unit.statemachine.driver import Driver",
            "tests.unit.statemachine.driver.Driver is banned",
        ),
        ("tq/store/x.py", "import requests\nrequests.get('x')", "requests.get is a door"),
        # core
        ("tq/statemachine/x.py", "import threading\nthreading.Lock()", "threading.Lock in the deterministic core"),
        ("tq/protocol/x.py", "hash('x')", "hash() of text differs"),
        ("tq/statemachine/x.py", "for x in {1, 2}: pass", "a set has no order"),
        ("tq/statemachine/x.py", "[x for x in set(y)]", "a set has no order"),
        # coroutines
        ("tq/broker/handlers/dispatch.py", "async def f(): pass", "async stands in the shells only"),
        # handlers
        ("tq/broker/x.py", "try: f()\nexcept: pass", "a broad except swallows bugs"),
        ("tq/broker/x.py", "try: f()\nexcept Exception as e: g(e)", "a broad except swallows bugs"),
        ("tq/broker/x.py", "try: f()\nexcept (ValueError, BaseException): pass", "a broad except swallows bugs"),
        (
            "tq/broker/x.py",
            "import builtins\ntry: f()\nexcept builtins.Exception: pass",
            "a broad except swallows bugs",
        ),
        (
            "tq/broker/x.py",
            "try: f()\nexcept BaseException as e: raise ValueError from e",
            "a broad except swallows bugs",
        ),
        ("tq/broker/x.py", "import contextlib\nwith contextlib.suppress(Exception): f()", "suppress of everything"),
        # privates
        ("tq/broker/x.py", "node._guard.tick()", "node._guard is private"),
        ("tq/broker/x.py", "self.node._guard", "self.node._guard is private"),
        # state
        ("tq/broker/x.py", "def f():\n    global n\n    n = 1", "state of a module: n"),
    ],
)
def test_each_rule_is_seen_to_fail(path: str, text: str, told: str) -> None:
    source = read(path, text)
    breaches = [breach for rule in RULES for breach in rule(source)]
    assert any(told in breach for breach in breaches), breaches


@pytest.mark.parametrize(
    ("path", "text"),
    [
        (
            "tq/statemachine/x.py",
            "from tq.store.txn import Txn\nfrom tq import limits; from tq.model import cbor\nfrom tq.statemachine import task",
        ),
        ("tq/statemachine/x.py", "import struct, hashlib\nfrom collections.abc import Mapping\nstruct.pack('B', 1)"),
        ("tq/statemachine/x.py", "for x in sorted({1, 2}): pass"),
        ("tq/statemachine/x.py", "def f(open, time): return time.sleep, store.open()"),
        ("tq/system.py", "import time, os\ntime.monotonic(); os.urandom(3)"),
        ("tq/broker/run.py", "import trio\nasync def f(): await trio.sleep(1)"),
        ("tq/client/io/sync_driver.py", "try: f()\nexcept BaseException:\n    undo()\n    raise"),
        ("tq/worker/executors/invoke.py", "try: f()\nexcept BaseException as e: g(e)"),
        ("tq/worker/executors/child.py", "import os\nos._exit(1)"),
        ("tq/statemachine/x.py", "self._x; cls._y; spec._replace(a=1); x.__class__"),
    ],
)
def test_what_is_right_is_let_pass(path: str, text: str) -> None:
    source = read(path, text)
    assert [breach for rule in RULES for breach in rule(source)] == []


# ---- the report ----------------------------------------------------------------------------------------


def largest_files(count: int = 5) -> list[tuple[int, str]]:
    lines = [(len((ROOT / path).read_text(encoding="utf-8").splitlines()), path) for path in FILES]
    return sorted(lines, reverse=True)[:count]


def largest_functions(count: int = 5) -> list[tuple[int, str]]:
    found = []
    for source in sources():
        for node in ast.walk(source.tree):
            if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
                found.append(
                    ((node.end_lineno or node.lineno) - node.lineno + 1, f"{source.path}:{node.lineno} {node.name}")
                )
    return sorted(found, reverse=True)[:count]


def doors_unused() -> list[str]:
    return [
        f"{room}: {door}"
        for room, names in DOORS.items()
        for door in sorted(names)
        if not any(s.room == room and any(_under(name, door) for _, name in s.uses) for s in sources())
    ]


def report() -> str:
    rows = ["largest files, lines:", *(f"  {lines:5} {path}" for lines, path in largest_files())]
    rows += ["largest functions, lines:", *(f"  {lines:5} {name}" for lines, name in largest_functions())]
    return "\n".join(rows)


def test_sizes_are_reported(capsys: pytest.CaptureFixture[str]) -> None:
    """Not a rule: a look. When one of them grows, ask which second idea moved in."""
    text = report()
    assert text.count("\n") == 11
    with capsys.disabled():
        print(f"\n{text}")


if __name__ == "__main__":
    print(report())
    print("doors that nobody uses:", *(doors_unused() or ["none"]), sep="\n  ")
