"""``tq backup``: the state of a running cluster, as one file."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, TYPE_CHECKING, Annotated, Any, Final

import typer

from tq.cli import times
from tq.cli.base import COMMON, USAGE, Common, Format, connect, fail, reports_errors, world
from tq.cli.console import close_output, say
from tq.cli.options import completion
from tq.cli.output import render
from tq.errors import BrokerUnavailable, DataDamaged, NotFound, NotLeader, ResourceFailed, Unsupported
from tq.util.atomic_write import replacing

if TYPE_CHECKING:
    from tq.broker.offline.backup_file import Head

STANDARD: Final = Path("-")
TRIES_MAX: Final = 3
"""A broker that stops meanwhile takes its part of the work with it: another one begins anew."""
LEADER_SECONDS: Final = 5.0
"""How long to wait for a leader to confirm the latest state."""

File = Annotated[
    Path,
    typer.Argument(
        metavar="FILE",
        help="Path of the backup file. Use - for standard output, or for standard input with --verify.",
        autocompletion=completion.files,
        show_default=False,
    ),
]


def add(app: typer.Typer) -> None:
    app.command("backup", short_help="Back up a running cluster to a file.")(backup)


@reports_errors
def backup(
    context: typer.Context,
    file: File,
    verify: Annotated[
        bool,
        typer.Option(
            "--verify", help="Check that an existing backup is complete and print its details, instead of creating one."
        ),
    ] = False,
    common: Common = COMMON,
) -> None:
    """Write a consistent backup of all tasks, results and settings to FILE while the cluster keeps running.

    You can run this command on any machine that can reach the cluster. FILE is created only when the backup is
    complete, and replaces an older backup with the same name. If you write the backup to standard output, check the
    stored copy with --verify.

    Example: tq backup tq.backup
    """
    here = world(context)
    if verify:
        head = _verify(file)
    elif file != STANDARD:
        _check_target(file)
        with connect(context, common) as client:
            _see_all(client)
            head = _write(client, here.now, file)
    else:
        if here.is_terminal():
            fail("cannot write a backup to a terminal. Give a file name, or pipe the output into a program", USAGE)
        if common.output is not Format.TABLE:
            fail(
                "cannot use --output when the backup is written to standard output. Omit --output, or give a file name",
                USAGE,
            )
        with connect(context, common) as client:
            _see_all(client)
            head = _pipe(client, here.now)
    if common.output is Format.TABLE:
        made = times.moment(head.time_ms / 1000)
        say(
            f"{'verified' if verify else 'wrote'} a backup of cluster {head.name} from {made} (log index "
            f"{head.index}, {head.size:,} bytes)"
        )
    else:
        render.document(_facts(head), common.output)


def opened(file: Path) -> IO[bytes]:
    """To read. Fails with words of its own."""
    if file == STANDARD:
        return sys.stdin.buffer
    try:
        return file.open("rb")
    except OSError as error:
        fail(f"cannot read {file}: {error.strerror}", USAGE)


def _facts(head: Head) -> dict[str, Any]:
    return {
        "cluster": head.cluster, "name": head.name, "index": head.index, "bytes": head.size, "digest": head.digest.hex(),
        "made_at": head.time_ms / 1000, "version": head.version,
    }  # fmt: skip


def _verify(file: Path) -> Head:
    from tq.broker.offline.backup_file import read_head, read_state

    with opened(file) as stream:
        head = read_head(stream)
        for _ in read_state(stream, head):
            pass
    return head


# ---- where it goes -----------------------------------------------------------------------------------------


def _check_target(file: Path) -> None:
    """Only a backup may be replaced."""
    from tq.broker.offline.backup_file import read_head

    if file.exists():
        if not file.is_file():
            fail(f"{file} is not a regular file. To write the backup to a pipe, use - as FILE", USAGE)
        try:
            with file.open("rb") as older:
                read_head(older)
        except (DataDamaged, OSError):
            fail(
                f"{file} already exists and is not a backup, so it was not overwritten. Choose another file name", USAGE
            )


def _write(client: Any, now: Callable[[], float], file: Path) -> Head:
    """Beside its place, and then there."""
    try:
        with replacing(file) as target:
            return _copy_again(client, now, target)
    except OSError as error:
        raise ResourceFailed(f"cannot write {file}: {error.strerror}. No backup was created") from error


def _copy_again(client: Any, now: Callable[[], float], target: IO[bytes]) -> Head:
    tries = 1
    while True:
        try:
            return _copy(client, now, target)
        except (NotFound, BrokerUnavailable):
            if tries == TRIES_MAX:
                raise
        tries += 1
        target.seek(0)
        target.truncate()


def _pipe(client: Any, now: Callable[[], float]) -> Head:
    sys.stdout.flush()
    try:
        return _copy(client, now, sys.stdout.buffer)
    except NotFound:
        fail("the connection to the broker was lost, so the backup is incomplete. Run the command again")
    except BrokenPipeError:
        close_output()
        fail("the program that reads the backup has stopped, so the backup is incomplete")
    except OSError as error:
        close_output()
        fail(f"cannot write the backup to standard output: {error.strerror}. The backup is incomplete.")


# ---- where it comes from -----------------------------------------------------------------------------------


def _copy(client: Any, now: Callable[[], float], target: IO[bytes]) -> Head:
    """Raises BrokerUnavailable, NotFound: what was written is no backup."""
    from tq.broker.offline.backup_file import Head, whole
    from tq.version import VERSION

    cluster, began = client.cluster_status()["cluster"], now()
    try:
        part = client.read_backup()
    except Unsupported as error:
        raise Unsupported(
            "this broker's version of tq does not support backups. Upgrade it, or connect to another node with "
            "--brokers"
        ) from error
    while part.size is None:
        part = client.read_backup(part.backup)
    made_ms = int(began * 1000)
    head = Head(part.index, part.size, part.digest, made_ms, cluster["id"], cluster["name"], VERSION, part.members)
    target.write(head.encode())
    for data in whole(_parts(client, part), head):
        target.write(data)
    target.flush()
    return head


def _see_all(client: Any) -> None:
    """Get the latest committed index from the leader, so that the backup includes everything up to it.

    Without a leader this only warns, because a backup matters most after the cluster has lost its quorum.

    Raises:
        BrokerUnavailable: no member of the cluster can be reached.
    """
    try:
        client.list(limit=1, linearizable=True, timeout=LEADER_SECONDS)
    except (BrokerUnavailable, NotLeader) as error:
        if isinstance(error, BrokerUnavailable) and not error.detail.get("sent"):
            raise
        say(f"no leader responded, so the latest tasks may be missing from this backup ({error.message})")


def _parts(client: Any, part: Any) -> Iterator[bytes]:
    offset = 0
    while part.data:
        yield part.data
        offset += len(part.data)
        part = client.read_backup(part.backup, offset)
