"""The main loop of ``tq dev``: brokers and a worker as children of this process,
started in this order, stopped in the other.

A Ctrl-C in the terminal reaches this process alone, which lets the worker give back what it holds before the brokers
go. If the worker or the only broker ends by itself, all of it is stopped, and this fails; of several brokers the others
go on, and it can be started again (``brokers.py``). Nothing outlives it: ``parent_watch.py`` sees to that, and a
temporary data folder is removed.
"""

from __future__ import annotations

import signal
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

import attrs
import trio

from tq import limits
from tq.devserver import control_socket
from tq.devserver.brokers import HOST, DevBrokers, NodeAddresses, PortReservations, choose_addresses
from tq.devserver.parent_watch import TEMPORARY_DIRECTORY_VARIABLE
from tq.devserver.subprocesses import EXIT_FAILED, PrintLine, Subprocess
from tq.errors import ConfigError

__all__ = ["DevOptions", "Hooks", "NodeAddresses", "control_node", "main"]

EXIT_OK: Final = 0
EXIT_INTERRUPTED: Final = 130
DRAIN_S: Final = 5.0  # for what the worker runs when it is stopped
SAMPLES_MODULE: Final = "tq.samples"


@attrs.frozen
class DevOptions:
    """What is to be run.

    Attributes:
        module: MODULE[:NAME] of the handlers.
        queues: names with commas between; None: those of the app's tasks.
        listen: ``host:port`` of the broker, or of each with commas between; None: the
            default ports, or free ones if these are taken.
        metrics, pages: the same of metrics, and of the web UI.
        data: folder that is kept; None: a temporary one.
        reload: start the worker again when a file of its modules changes.
        nodes: how many brokers, as one cluster.
    """

    module: str = SAMPLES_MODULE
    listen: str | None = None
    data: Path | None = None
    concurrency: int = limits.WORKER_CONCURRENCY_DEFAULT
    queues: str | None = None
    reload: bool = True
    log_level: str = "info"
    nodes: int = 1
    metrics: str | None = None
    web: str | None = None
    log_format: str = "text"


@attrs.frozen
class Hooks:
    """What needs more of tq than this room knows.

    configure: write the files of a cluster's nodes into a folder. follow: tell from now on what becomes of tasks, of
    the brokers at these addresses; returns what ends that.
    """

    write_configs: Callable[[Path, Sequence[NodeAddresses]], None]
    follow_tasks: Callable[[str], Callable[[], None]]


def main(plan: DevOptions, environ: Mapping[str, str], say: PrintLine, helpers: Hooks) -> int:
    """Run all of it until a signal. The exit code: 0, or that of the child that
    ended by itself; 130 after a second signal.

    Raises ConfigError: no folder, or no port.
    """
    with _data_directory(plan.data) as folder:
        return trio.run(serve, plan, folder, environ, say, helpers)


def control_node(listen: str, verb: str, node: str) -> str:
    """Kill or start a node of the ``tq dev`` with one of these brokers. What was done. Raises ConfigError."""
    ports = [address.rpartition(":")[2] for address in listen.split(",")]
    return control_socket.send_command(ports, f"{verb} {node}")


@contextmanager
def _data_directory(data: Path | None) -> Iterator[Path]:
    if data is not None:
        yield data.resolve()  # the broker makes it, and says what is wrong with it
        return
    try:
        folder = tempfile.TemporaryDirectory(prefix="tq-dev-")
    except OSError as error:
        raise ConfigError(
            f"cannot create a temporary data directory: {error.strerror}. Choose a directory with `--data DIR`."
        ) from error
    with folder as name:
        yield Path(name)


@attrs.define
class Shutdown:
    """Why this comes to its end. by: the child that ended first, without being asked."""

    requested: trio.Event = attrs.field(factory=trio.Event)
    cause: Subprocess | None = None
    is_forced: bool = False


async def serve(plan: DevOptions, folder: Path, environ: Mapping[str, str], say: PrintLine, helpers: Hooks) -> int:
    """All children, from their start to their end. The exit code."""
    with PortReservations() as ports:
        places = choose_addresses(plan.listen, plan.nodes, environ, ports, plan.metrics, plan.web)
        return await _serve(plan, places, folder, environ, say, helpers)


async def _serve(
    plan: DevOptions,
    places: Sequence[NodeAddresses],
    folder: Path,
    environ: Mapping[str, str],
    say: PrintLine,
    helpers: Hooks,
) -> int:
    end = Shutdown()

    def ended(child: Subprocess, how: str) -> None:
        if end.cause is None:
            say("dev", f"the {child.name} {how}. See its output above. Shutting down.")
            end.cause = child
            end.requested.set()

    if plan.nodes > 1:
        helpers.write_configs(folder, places)
    temporary = {} if plan.data is not None else {TEMPORARY_DIRECTORY_VARIABLE: str(folder)}
    # Three nodes that find each other write more than anybody reads.
    log_level = "warning" if plan.nodes > 1 and plan.log_level == "info" else plan.log_level
    brokers = DevBrokers(places, folder, {**environ, **temporary}, log_level, say, ended)
    worker = Subprocess("worker", worker_command(plan, places), {**environ, "PYTHONUNBUFFERED": "1"}, ended, say)
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as signals:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_handle_signals, signals, end, worker, brokers)
            if await brokers.start(nursery, end.requested):
                for line in banner(plan, places, folder, environ):
                    say("dev", line)
                if plan.nodes > 1:
                    port = places[0].listen.rpartition(":")[2]
                    nursery.start_soon(
                        control_socket.serve, port, partial(brokers.handle_command, nursery), partial(say, "dev")
                    )
                unfollow = helpers.follow_tasks(_join_addresses(places))
                await worker.start(nursery)
                await end.requested.wait()
                await worker.stop()
                await trio.to_thread.run_sync(unfollow)
            await brokers.stop()
            nursery.cancel_scope.cancel()
    if end.cause is not None:
        return end.cause.exit_code
    if not end.requested.is_set():
        return EXIT_FAILED
    return EXIT_INTERRUPTED if end.is_forced else EXIT_OK


async def _handle_signals(signals: AsyncIterator[int], end: Shutdown, worker: Subprocess, brokers: DevBrokers) -> None:
    """The first one asks, each further one kills."""
    async for _signal in signals:
        if end.requested.is_set():
            end.is_forced = True
            worker.kill()
            brokers.kill()
        end.requested.set()


# ---- what is run -----------------------------------------------------------------------------------------


def _join_addresses(places: Sequence[NodeAddresses]) -> str:
    return ",".join(place.listen for place in places)


def worker_command(plan: DevOptions, places: Sequence[NodeAddresses]) -> list[str]:
    command = [
        "worker", plan.module, "--brokers", _join_addresses(places), "--concurrency", str(plan.concurrency),
        "--drain", f"{DRAIN_S:g}", "--log-level", plan.log_level,
    ]  # fmt: skip
    if plan.queues is not None:
        command += ["--queues", plan.queues]
    if plan.log_format != "text":
        command += ["--log-format", plan.log_format]
    return [*command, "--reload"] if plan.reload else command


def banner(plan: DevOptions, places: Sequence[NodeAddresses], folder: Path, environ: Mapping[str, str]) -> list[str]:
    """What was started, and what to type next."""
    again = " and restarts when your code changes" if plan.reload else ""
    kept = "kept on exit" if plan.data is not None else "deleted on exit; use --data DIR to keep it"
    is_cluster = len(places) > 1
    lines = [f"web UI at http://{place.web}" for place in places[:1] if place.web]
    lines += [
        f"{place.name if is_cluster else 'broker'} at {place.listen}, metrics at http://{place.metrics}/metrics"
        for place in places
    ]
    lines += [f"data in {folder} ({kept})", f"worker runs {plan.module}{again}", "in another terminal:"]
    default = f"{HOST}:{limits.PORT_CLIENT}"
    if environ.get("TQ_BROKERS", default) != _join_addresses(places):
        lines.append(f"  export TQ_BROKERS={_join_addresses(places)}")
    is_samples = plan.module.partition(":")[0] == SAMPLES_MODULE
    lines.append(
        "  tq submit --type echo --payload hello --wait" if is_samples else "  tq workers; tq queue-depth --watch"
    )
    if is_cluster:
        lines.append("  tq dev --kill leader; tq cluster-status; tq dev --start all")
    lines.append(f"Ctrl-C stops the {'brokers' if is_cluster else 'broker'} and the worker")
    return lines
