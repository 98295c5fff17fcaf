"""Decides which commands may be forked, and which modules their server imports beforehand."""

import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import tq
from tq.devserver.processes import TQ_COMMAND

SOURCE_ROOT = Path(tq.__file__).resolve().parents[1]

LIBRARIES = ("attrs", "cbor2", "structlog", "trio", "typer")
CLIENT = ("tq.client.sync_client",)
APP = ("tq.app.app", "tq.durable.operations.operation", "tq.client.async_client")
CELERY = (*CLIENT, "celery.bin.celery", "celery.app.base")
CLI = ("tq.cli.main", *CLIENT)
BROKER = ("tq.cli.main", "tq.cli.commands.broker", "tq.broker.run")
WORKER = (*CLI, "tq.cli.commands.worker", "tq.worker.run", *APP)
WEB = ("tq.cli.main", "tq.cli.commands.web", "tq.web.server")
TQ_SUBCOMMANDS = {"broker": BROKER, "worker": WORKER, "web": WEB}
AFTER_IMPORTS = "'tq may already be imported'; "
"""The prefix of a ``python -c`` program that works the same if the server has imported tq's modules first."""


def choose_preloads(argv: Sequence[str], cwd: Path, env: Mapping[str, str]) -> tuple[str, ...]:
    """Return the modules that the command's server imports, or an empty tuple if it needs a new interpreter."""
    replaced = _find_replaced_modules(cwd, env)
    if argv[0] != sys.executable or replaced - {"tq"}:
        return ()
    match argv[1:]:
        case "-c", code, *arguments if code.endswith(TQ_COMMAND[2]):
            if replaced or not (code == TQ_COMMAND[2] or code.startswith(AFTER_IMPORTS)):
                return LIBRARIES  # It runs another release, or changes tq before importing the rest.
            return TQ_SUBCOMMANDS.get("".join(arguments[:1]), CLI)
        case "-c", code, *_ if code.startswith(AFTER_IMPORTS) and not replaced:
            return WORKER
        case "-m", "celery", *arguments if not replaced:
            # These pools patch the standard library before anything else imports it.
            return () if any(argument.endswith(("gevent", "eventlet")) for argument in arguments) else CELERY
    return ()


def _find_replaced_modules(cwd: Path, env: Mapping[str, str]) -> set[str]:
    """Return the modules on the command's import path that a server may already have loaded from elsewhere."""
    directories = {cwd, *(cwd / entry for entry in env.get("PYTHONPATH", "").split(os.pathsep))}
    names = {
        name.removesuffix(".py")
        for directory in directories
        if directory.is_dir() and directory.resolve() != SOURCE_ROOT
        for name in os.listdir(directory)
    }
    return {name for name in names if name == "sitecustomize" or name in sys.modules}
