"""Gives the commands that run on a node's machine access to that node: its credentials and its data directory.

Root works on a data directory as the broker's user. Writing as root and changing the owner afterwards would be unsafe.
A crash in between would leave files that the broker cannot read, and a symbolic link in the directory could make root
give away the link's target.
"""

import json
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, Final, NamedTuple, NoReturn

import typer

from tq import errors, portability
from tq.cli.base import EXIT_FAILED, EXIT_INTERRUPTED, CliEnv, fail
lazy from tq.config import Config, is_strictly_local
lazy from tq.util.queue_directory import IDENTITY, USERS_LOCK

REPORT_BYTES_MAX: Final = 1 << 20


def use_node_credentials(env: CliEnv, settings: Config, addresses: list[str]) -> str:
    """Make later connections use the node's credentials, and return ``addresses`` as a comma-separated list.

    Command-line options and environment variables take precedence. ``addresses`` must come from ``settings``, so that
    the admin key is never sent anywhere else.
    """
    env.access = {**_build_access_options(settings, addresses, env), **env.access}
    return ",".join(addresses)


def _build_access_options(settings: Config, addresses: list[str], env: CliEnv) -> dict[str, Any]:
    """Return the TLS and API key arguments with which a client can connect, taken from a node's configuration.

    Values that are set in the environment are left out. The admin key is included only if the connection uses TLS or
    stays on this machine.
    """
    options: dict[str, Any] = {}
    if settings.accepts_client_tls and not env.environ.get("TQ_CA_FILE"):
        # The node has a separate certificate for clients, which a public CA may have signed. The client therefore
        # trusts the system's CAs instead of the cluster's own.
        if settings.tls.client_cert_file:
            options["tls"] = True
        else:
            options["ca_file"] = settings.tls.ca_file
    has_key_in_environ = env.environ.get("TQ_API_KEY") or env.environ.get("TQ_API_KEY_FILE")
    can_send_key = settings.accepts_client_tls or all(map(is_strictly_local, addresses))
    if settings.auth.admin_key_file and can_send_key and not has_key_in_environ:
        options["api_key"] = Path(settings.auth.admin_key_file)
    return options


# ---- The owner of the data directory ----


class _Owner(NamedTuple):
    user: int
    group: int | None


def run_as_owner(folder: str, work: Callable[[], Any]) -> Any:
    """Call ``work`` and return its result, which must be JSON data. Open any input that needs root first.

    If this process is root and ``folder`` belongs to another user, ``work`` runs in a child process that has
    permanently become that user. Files that exploit a bug in LMDB then gain nothing.
    """
    if (owner := _find_other_owner(folder)) is None:
        return work()
    reading, writing = os.pipe()
    if (child := os.fork()) == 0:
        os.close(reading)
        _run_child(owner, work, os.fdopen(writing, "w"))
    os.close(writing)
    try:
        with os.fdopen(reading) as pipe:
            text = pipe.read(REPORT_BYTES_MAX)
    finally:
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    if code < 0:
        fail(f"the process that worked on {folder} as its owner was ended by signal {-code}")
    if code or not text:
        raise typer.Exit(code)
    report = json.loads(text)
    if "error" in report:
        raise errors.from_wire(report["error"])
    return report["result"]


@contextmanager
def as_owner(folder: str) -> Iterator[None]:
    """If running as root, act as the owner of ``folder`` during the block, which must not open the store."""
    if (owner := _find_other_owner(folder)) is None:
        yield
        return
    with portability.act_as_user(owner.user, owner.group):
        yield


def _find_other_owner(folder: str) -> _Owner | None:

    if os.geteuid() == 0:
        for name in (".", IDENTITY, USERS_LOCK):  # A volume can belong to root although the broker's files do not.
            with suppress(OSError):  # The command itself creates or reports a missing directory.
                real = os.path.realpath(folder)
                if (status := os.lstat(os.path.join(real, name))).st_uid:
                    # `chown USER` leaves root's group on the files, so that alone does not show a membership.
                    is_member = status.st_gid or portability.needs_roots_group(real)
                    return _Owner(status.st_uid, status.st_gid if is_member else None)
    return None


def _run_child(owner: _Owner, work: Callable[[], Any], pipe: IO[str]) -> NoReturn:
    code = EXIT_FAILED
    try:
        portability.become_user(owner.user, owner.group)
        portability.kill_when_parent_dies()  # Changing the user would reset this.
        try:
            report = {"result": work()}
        except errors.TqError as error:
            report = {"error": errors.to_wire(error)}
        with pipe:
            json.dump(report, pipe, default=str)
        code = 0
    except typer.Exit as stop:
        code = stop.exit_code
    except KeyboardInterrupt:
        code = EXIT_INTERRUPTED
    except BaseException:
        sys.excepthook(*sys.exc_info())
        raise
    finally:
        os._exit(code)  # The child must never return into the command.
