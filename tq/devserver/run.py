"""The main loop of ``tq dev``, which starts the brokers and then a worker as subprocesses, and stops them in reverse
order.

Ctrl-C reaches only this process, so the worker can release its tasks before the brokers stop. If the worker or a single
broker exits unexpectedly, everything is stopped and the command fails. A node of a cluster can be restarted instead
(``brokers.py``). No subprocess outlives this one (``parent_watch.py``), and a temporary data directory is removed.
"""

import signal
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

import attrs
import trio

from tq import limits
from tq.devserver import control_socket
from tq.devserver.brokers import DevBrokers, NodeAddresses, choose_addresses
from tq.devserver.parent_watch import TEMPORARY_DIRECTORY_VARIABLE
from tq.devserver.ports import HOST, PortReservations
from tq.devserver.supervised import PrintLine, SupervisedProcess
from tq.errors import ConfigError
from tq.util.app_loading import IS_DEV_VARIABLE

__all__ = ["DevOptions", "Hooks", "NodeAddresses", "control_node", "main"]

EXIT_OK: Final = 0
EXIT_FAILED: Final = 1
EXIT_INTERRUPTED: Final = 130
DRAIN_S: Final = 5.0  # The worker's graceful shutdown timeout.
SAMPLES_MODULE: Final = "tq.samples"


@attrs.frozen
class DevOptions:
    """The options of ``tq dev``.

    Attributes:
        module: The ``MODULE[:NAME]`` of the app.
        listen: The brokers' comma-separated ``host:port`` addresses, or None for default or free ports.
        data: The directory to keep the data in, or None for a temporary one.
        queues: Comma-separated queue names, or None for those of the app's tasks.
        reload: Whether to restart the worker when its code changes.
        nodes: The number of brokers.
        metrics: The metrics addresses, like ``listen``.
        web: The web UI addresses, like ``listen``.
        outbox: The worker's ``--outbox`` option, which may be empty, or None to omit it.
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
    outbox: str | None = attrs.field(default=None, repr=False)


@attrs.frozen
class Hooks:
    """Functions that the CLI provides, because this package must not import their dependencies.

    Attributes:
        write_configs: Writes the configuration files of a cluster's nodes into a directory.
        follow_tasks: Starts printing the finished tasks of the brokers at these addresses. Returns a function that
            stops it.
    """

    write_configs: Callable[[Path, Sequence[NodeAddresses]], None]
    follow_tasks: Callable[[str], Callable[[], None]]


def main(options: DevOptions, environ: Mapping[str, str], print_line: PrintLine, hooks: Hooks) -> int:
    """Run until a signal arrives or a subprocess exits, and return the exit code.

    The code is 0, that of the subprocess which exited unexpectedly, or 130 after a second signal. Raises
    ``ConfigError`` if no data directory or port is available.
    """
    with _data_directory(options.data) as directory:
        return trio.run(serve, options, directory, environ, print_line, hooks)


def control_node(listen: str, action: str, node: str) -> str:
    """Ask a running ``tq dev`` to kill or start one of its broker nodes, and return its response.

    ``listen`` is a comma-separated list of broker addresses, whose ports identify that ``tq dev`` process. ``action``
    is "kill" or "start". Raises ``ConfigError`` if the command fails.
    """
    ports = [address.rpartition(":")[2] for address in listen.split(",")]
    return control_socket.send_command(ports, f"{action} {node}")


@contextmanager
def _data_directory(data: Path | None) -> Iterator[Path]:
    """Yield the data directory, which is temporary if ``data`` is None."""
    if data is not None:
        yield data.resolve()  # The broker creates it and reports any problem.
        return
    try:
        temporary = tempfile.TemporaryDirectory(prefix="tq-dev-")
    except OSError as error:
        raise ConfigError(
            f"cannot create a temporary data directory: {error.strerror}. Choose a directory with `--data DIR`."
        ) from error
    with temporary as name:
        yield Path(name)


@attrs.define
class Shutdown:
    """The state of the shutdown. ``cause`` is the first subprocess that exited unexpectedly, if any."""

    requested: trio.Event = attrs.field(factory=trio.Event)
    cause: SupervisedProcess | None = None
    is_forced: bool = False


async def serve(
    options: DevOptions, directory: Path, environ: Mapping[str, str], print_line: PrintLine, hooks: Hooks
) -> int:
    """Reserve the ports, run all subprocesses until shutdown, and return the exit code."""
    with closing(PortReservations()) as ports:
        nodes = choose_addresses(options.listen, options.nodes, environ, ports, options.metrics, options.web)
        return await _serve(options, nodes, directory, environ, print_line, hooks)


async def _serve(
    options: DevOptions,
    nodes: Sequence[NodeAddresses],
    directory: Path,
    environ: Mapping[str, str],
    print_line: PrintLine,
    hooks: Hooks,
) -> int:
    """Start the brokers and then the worker, wait for a signal or an unexpected exit, and stop them again.

    Return the command's exit code. With several brokers, this also serves the control socket for ``tq dev --kill`` and
    ``tq dev --start``.
    """
    shutdown = Shutdown()

    def on_exit(process: SupervisedProcess, description: str) -> None:
        if shutdown.cause is None:
            print_line("dev", f"the {process.name} {description}. See its output above. Shutting down.")
            shutdown.cause = process
            shutdown.requested.set()

    if options.nodes > 1:
        hooks.write_configs(directory, nodes)
    # This variable makes the brokers delete a temporary data directory if `tq dev` itself dies.
    temporary = {} if options.data is not None else {TEMPORARY_DIRECTORY_VARIABLE: str(directory)}
    # A cluster's startup logs are too verbose at the info level.
    log_level = "warning" if options.nodes > 1 and options.log_level == "info" else options.log_level
    brokers = DevBrokers(nodes, directory, {**environ, **temporary}, log_level, print_line, on_exit)
    worker_environ = {**environ, "PYTHONUNBUFFERED": "1", IS_DEV_VARIABLE: "1"}
    worker = SupervisedProcess("worker", worker_command(options, nodes), worker_environ, on_exit, print_line)
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as signals:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_handle_signals, signals, shutdown, worker, brokers)
            if await brokers.start(nursery, shutdown.requested):
                for line in banner(options, nodes, directory, environ):
                    print_line("dev", line)
                if options.nodes > 1:
                    # The first broker's port identifies this `tq dev` process, and names its control socket.
                    port = nodes[0].listen.rpartition(":")[2]
                    nursery.start_soon(
                        control_socket.serve, port, partial(brokers.handle_command, nursery), partial(print_line, "dev")
                    )
                # Print each task as it finishes, until the returned function is called.
                stop_following_tasks = hooks.follow_tasks(_join_addresses(nodes))
                worker.start_in(nursery)
                await shutdown.requested.wait()
                await worker.shut_down()
                await trio.to_thread.run_sync(stop_following_tasks)
            await brokers.stop()
            nursery.cancel_scope.cancel()
    if shutdown.cause is not None:
        code = shutdown.cause.exit_code
        return code if code is not None and 0 < code < 5 else EXIT_FAILED  # tq's own error codes are passed on.
    # No shutdown was requested, so the brokers must have failed to become ready.
    if not shutdown.requested.is_set():
        return EXIT_FAILED
    return EXIT_INTERRUPTED if shutdown.is_forced else EXIT_OK


async def _handle_signals(
    signals: AsyncIterator[int], shutdown: Shutdown, worker: SupervisedProcess, brokers: DevBrokers
) -> None:
    """Request a graceful shutdown on the first signal, and kill the subprocesses on later ones."""
    async for _signal in signals:
        if shutdown.requested.is_set():
            shutdown.is_forced = True
            worker.kill_session()
            brokers.kill()
        shutdown.requested.set()


# ---- commands and output ------------------------------------------------------------------------------


def _join_addresses(nodes: Sequence[NodeAddresses]) -> str:
    return ",".join(node.listen for node in nodes)


def worker_command(options: DevOptions, nodes: Sequence[NodeAddresses]) -> list[str]:
    """Return the arguments of the ``tq worker`` command that ``tq dev`` runs."""
    command = [
        "worker",
        options.module,
        "--brokers",
        _join_addresses(nodes),
        "--concurrency",
        str(options.concurrency),
        "--drain",
        f"{DRAIN_S:g}",
        "--log-level",
        options.log_level,
    ]
    if options.queues is not None:
        command += ["--queues", options.queues]
    if options.outbox is not None:
        command.append(f"--outbox={options.outbox}")
    if options.log_format != "text":
        command += ["--log-format", options.log_format]
    return [*command, "--reload"] if options.reload else command


def banner(
    options: DevOptions, nodes: Sequence[NodeAddresses], directory: Path, environ: Mapping[str, str]
) -> list[str]:
    """Return the lines that describe what was started and which commands to try."""
    reload_note = " and restarts when your code changes" if options.reload else ""
    retention_note = "kept on exit" if options.data is not None else "deleted on exit; use --data DIR to keep it"
    is_cluster = len(nodes) > 1
    lines = [f"web UI at http://{node.web}" for node in nodes[:1] if node.web]
    lines += [
        f"{node.name if is_cluster else 'broker'} at {node.listen}, metrics at http://{node.metrics}/metrics"
        for node in nodes
    ]
    lines += [
        f"data in {directory} ({retention_note})",
        f"worker runs {options.module}{reload_note}",
        "in another terminal:",
    ]
    default = f"{HOST}:{limits.PORT_CLIENT}"
    if environ.get("TQ_BROKERS", default) != _join_addresses(nodes):
        lines.append(f"  export TQ_BROKERS={_join_addresses(nodes)}")
    is_samples = options.module.partition(":")[0] == SAMPLES_MODULE
    lines.append(
        "  tq submit --type echo --payload hello --wait" if is_samples else "  tq workers; tq queue-depth --watch"
    )
    if is_cluster:
        lines.append("  tq dev --kill leader; tq cluster-status; tq dev --start all")
    lines.append(f"Ctrl-C stops the {'brokers' if is_cluster else 'broker'} and the worker")
    return lines
