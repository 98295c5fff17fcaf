"""Selects the stopped node on which ``tq restore`` and ``tq compact`` work."""

from __future__ import annotations  # noqa: TID253 - A field's type must stay unloaded.

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, NamedTuple

import typer

from tq import portability
from tq.cli.base import EXIT_USAGE, fail
lazy from tq.config import Config, load
lazy from tq.net.embedded.directory import resolve_queue
lazy from tq.protocol.addresses import is_embedded
lazy from tq.util.queue_directory import USERS_LOCK, BrokerRecord, QueueDirectory

EmbeddedQueue = Annotated[
    str | None,
    typer.Option(
        "--brokers",
        metavar="embedded:/DIRECTORY",
        help="Address of an embedded queue, instead of --config. [env var: TQ_BROKERS]",
    ),
]


class Node(NamedTuple):
    """A node's configuration, and the embedded queue's address if that has selected the node."""

    config: Config
    address: str | None = None


def choose_node(config: Path | None, address: str | None, environ: Mapping[str, str]) -> Node:
    """Return the node that the options select, or else the environment. Exits if there is none."""
    if config is not None and address is not None:
        fail("--config and --brokers both select a data directory. Pass only one of them", EXIT_USAGE)
    if address is None and (config is not None or environ.get("TQ_NODE__DATA_DIR")):
        return Node(load(config, environ).config)
    address = environ.get("TQ_BROKERS", "") if address is None else address
    if not is_embedded(address):
        fail(
            "this command works on a data directory. Pass --config FILE for a broker's, or --brokers "
            "embedded:/DIRECTORY, with an absolute path, for an embedded queue",
            EXIT_USAGE,
        )
    # An embedded broker ignores the other variables, such as TQ_NODE__ID.
    settings = BrokerRecord().merge_settings(environ)
    return Node(load(None, settings, {"node.data_dir": resolve_queue(address).root}).config, address)


@contextmanager
def exclude_applications(data_dir: str) -> Iterator[None]:
    """If the directory is an embedded queue, exit if it is in use, and make new users wait until the block ends."""
    if not os.access(os.path.join(data_dir, USERS_LOCK), os.W_OK):  # The command reports an inaccessible directory.
        yield
        return
    try:
        lock = QueueDirectory(portability.resolve_directory(data_dir)).try_lock(USERS_LOCK)
    except OSError as error:
        fail(f"cannot lock the embedded queue in {data_dir}: {error.strerror}")
    if lock is None:
        fail(
            f"the embedded queue in {data_dir} is in use. Stop the application, and any worker or web UI that uses "
            "the queue. Its broker then exits",
            EXIT_USAGE,
        )
    with lock:
        yield
