"""``tq restore``: a new cluster begins with what a backup holds, or a node that does not run."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import IO, TYPE_CHECKING, Annotated

import typer

from tq.cli import known, times
from tq.cli.backup import opened
from tq.cli.base import USAGE, fail, reports_errors
from tq.cli.out import echo, say
from tq.cli.owner import as_owner
from tq.errors import StorageFailed

if TYPE_CHECKING:
    from tq.broker.offline.restoring import Restored
    from tq.config import Config, PeerEntry
    from tq.world import RealDisk


def add(app: typer.Typer) -> None:
    app.command("restore", short_help="Begin a new cluster with a backup.")(restore)


@reports_errors
def restore(
    files: Annotated[
        list[Path],
        typer.Argument(
            metavar="FILE",
            help="The backup, - is standard input; or data directories of nodes that do not run, of which the newest counts.",
            autocompletion=known.files,
            show_default=False,
        ),
    ],
    config: Annotated[
        Path, typer.Option("--config", metavar="FILE", help="The TOML file of the node.", autocompletion=known.files)
    ],
    without_keys: Annotated[
        bool, typer.Option("--without-keys", help="Leave the keys of clients and workers out.")
    ] = False,
) -> None:
    """Begin a new cluster with the backup in FILE.

    Run it once, on the machine of one node, before its broker is started. Data that are there are never replaced. The
    other nodes are started with empty data directories, and get everything from this one. Stop what is left of the old
    cluster first: from now on there are two.

    Without a backup, name the data directories that are left of a cluster in the place of FILE: the newest has all
    tasks that any of them has, and is taken. The node's own may be among them.

    Example: tq restore tq.backup --config n1.toml

    Example: tq restore /var/lib/tq /mnt/broker2 --config /etc/tq/broker.toml
    """
    from tq.broker.run import open_disk
    from tq.config import load

    settings = load(config, os.environ).config
    data_dir = settings.node.data_dir
    if len(files) > 1 and (others := [file for file in files if not file.is_dir()]):
        fail(f"{others[0]} is not a directory: name one backup, or data directories alone", USAGE)
    with nullcontext() if files[0].is_dir() else opened(files[0]) as stream, as_owner(data_dir):
        disk = open_disk(data_dir, may_be_remote=settings.storage.remote_disk == "allow")
        try:
            done = _restore(stream or files, disk, settings.node.id, with_keys=not without_keys)
        except OSError as error:
            raise StorageFailed(
                f"{error.filename or disk.root}: {error.strerror or error}; nothing was restored"
            ) from error
        finally:
            disk.unlock()
    _tell(done, settings)


def _restore(source: IO[bytes] | list[Path], disk: RealDisk, node: str, *, with_keys: bool) -> Restored:
    from tq.broker.offline import restoring, stopped_node
    from tq.world import RealClock, RealRandom

    clock, random = RealClock(), RealRandom()
    if not isinstance(source, list):
        return restoring.restore(disk, clock, random, node, source, with_keys=with_keys)
    roots = [str(root) for root in source if not root.samefile(disk.root)]
    if len(roots) < len(source):
        own = f"{disk.root}/{restoring.put_aside(disk, random, node)}"
        written = max((path.stat().st_mtime for path in Path(own, "raft").glob("*.seg")), default=None)
        until = "" if written is None else f" until {times.moment(written)}"
        say(f"what {disk.root} had{until} is in {own} now; remove it when the new cluster works")
        roots.append(own)
    if len(roots) > 1:
        found = stopped_node.newest(roots, clock)
        say(f"The newest first: {'; '.join(f'{root} has all up to {last}' for root, last in found.items())}")
        roots = list(found)
    return restoring.restore_node(disk, clock, random, node, roots[0], with_keys=with_keys)


def _tell(done: Restored, settings: Config) -> None:
    node, peers = settings.node.id, settings.cluster.peers
    others = [peer.id for peer in peers if peer.id != node]
    counts = ", ".join(f"{count} {state}" for state, count in done.tasks.items() if count)
    moment = times.moment(done.head.time_ms / 1000)
    if done.last is not None:
        moment += f", up to {done.last}"
    say(f"{node} has the state of cluster {done.head.name} of {moment}: {counts or 'no'} tasks")
    if done.missing is not None:
        say(done.missing)
    if done.keys:
        say(
            f"These keys are valid, as they were then: {', '.join(done.keys)}. If one has been revoked since then, "
            "revoke it again"
        )
    _tell_peers(node, done.head.members, peers)
    if others:
        say(
            f"Start its broker, and those of {' and '.join(others)} with empty data directories: they get everything from it."
            " These are the nodes of its configuration as it is. Then run tq cluster wait-ready"
        )
    else:
        say("Start its broker")


def _tell_peers(node: str, members: Sequence[Sequence[str]], peers: Sequence[PeerEntry]) -> None:
    """The nodes of the old cluster, if the new one will have others; of an even number one
    is left out, for that forms none. Unknown addresses are as the configuration has them."""
    from tq.cli import node_files
    from tq.config import PeerEntry

    configured = {peer.id: peer for peer in peers}
    known = [PeerEntry(id, peer, client) if peer else configured.get(id) for id, peer, client in members]
    found = [entry for entry in known if entry is not None]
    if found and len(found) % 2 == 0:
        found.remove(max(found, key=lambda entry: (entry.id != node, entry.id)))
    if set(found) != set(peers) and (len(found) > 1 or peers):
        say(
            "The old cluster had other nodes. For the same ones, write this into the configuration of each, under [cluster]:"
        )
        echo(node_files.peers(found))
