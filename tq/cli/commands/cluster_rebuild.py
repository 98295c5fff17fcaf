"""``tq cluster rebuild``: let a node with a corrupt or lost data directory rejoin under its old ID."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any

import typer

from tq import portability
from tq.cli.base import Brokers, CommonOptions, Timeout, Verbose, Yes, confirm, connect, fail, get_env
from tq.cli.console import print_message
from tq.cli.options import completion
from tq.cli.provisioning.node_access import as_owner, use_node_credentials
from tq.errors import StorageFailed
lazy from tq.broker.offline import rebuild as offline_rebuild
lazy from tq.broker.run import open_disk
lazy from tq.config import Config, load
lazy from tq.system import RealDisk, RealRandom


def rebuild(
    context: typer.Context,
    config: Annotated[
        Path,
        typer.Option(
            "--config",
            metavar="FILE",
            help="Configuration file of the node to rebuild.",
            autocompletion=completion.complete_files,
        ),
    ],
    yes: Yes = False,
    brokers: Brokers = None,
    verbose: Verbose = False,
    timeout: Timeout = 30.0,
) -> None:
    """Rebuild a node whose data directory is corrupt or lost. The node rejoins the cluster under the same ID with an
    empty data directory.

    Stop the node's broker and run this command on its machine. The remaining nodes must have a leader. Existing files
    are moved aside, not deleted. If the command is interrupted, run it again. Then start the broker, which copies all
    data from the other nodes.

    Without --brokers, the command connects to the other nodes listed in the configuration file, using this node's
    certificates and API key.

    Example: tq cluster rebuild --config n2.toml
    """
    portability.require_unix("`tq cluster rebuild`")
    portability.require_64_bits("`tq cluster rebuild`")

    settings = load(config, os.environ).config
    node, others = settings.node.id, [peer for peer in settings.cluster.peers if peer.id != settings.node.id]
    if not others:
        fail(
            f"cannot rebuild {node}: it is a single node, so no other node has its data. Restore a backup with `tq "
            "restore`, or start the node with an empty data directory and lose its tasks"
        )
    with _lock_data_dir(settings) as disk:
        if offline_rebuild.is_rebuilt(disk, node):
            print_message(f"{node} is already rebuilt. Start its broker, which will copy all data from the other nodes")
            return
        brokers = brokers or use_node_credentials(get_env(context), settings, [peer.client for peer in others])
        with connect(context, CommonOptions(brokers, verbose=verbose, timeout=timeout)) as client:
            client.replace_node(node, None)  # Without a data directory ID, this only checks that a rebuild is possible.
            confirm(
                context,
                yes,
                f"Discard the data of {node} in {disk.root}? The files are moved aside, and the cluster never accepts "
                "them again.",
            )
            _replace_data_dir(disk, node, lambda incarnation: client.replace_node(node, incarnation))
    print_message(
        f"{node} can now rejoin the cluster with an empty data directory. Start its broker, which will copy all data "
        "from the other nodes"
    )


@contextmanager
def _lock_data_dir(settings: Config) -> Iterator[RealDisk]:
    """Lock the data directory, which ensures that no broker is using it.

    Raises ``ConfigError`` or ``StorageFailed``.
    """
    # If root runs this command, act as the directory's owner, so that the broker can still use any new files.
    with as_owner(settings.node.data_dir):
        disk = open_disk(settings.node.data_dir)
    try:
        yield disk
    except OSError as error:
        raise StorageFailed(
            f"cannot rebuild {settings.node.data_dir}: {error.strerror or error}. Fix the problem and run the command "
            "again"
        ) from error
    finally:
        disk.unlock()


def _replace_data_dir(disk: RealDisk, node: str, admit: Callable[[bytes], dict[str, Any]]) -> None:
    """Move a node's old files aside, and register its new, empty data directory with the cluster.

    Each data directory has a unique ID, called its incarnation. The callback ``admit`` sends the new ID to the cluster,
    and returns the cluster's membership, which is then stored in the new directory. If this function is interrupted,
    calling it again resumes the work.
    """
    with as_owner(disk.root):  # ``admit`` runs outside this block, because only root may be able to read the API key.
        incarnation, old_files_dir = offline_rebuild.begin(disk, RealRandom(), node)
    if old_files_dir is not None:
        print_message(
            f"moved the old files to {disk.root}/{old_files_dir}. "
            "Delete them once this node is up to date and you have confirmed that the other nodes lost no data"
        )
    response = admit(incarnation)
    with as_owner(disk.root):
        offline_rebuild.finish(disk, response["cluster"], response["members"], response["index"])
