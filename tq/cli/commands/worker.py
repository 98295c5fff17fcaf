"""``tq worker``: run a worker."""

import math
import os
from collections.abc import Callable, Mapping
from typing import Annotated, Any

import typer

from tq import limits, portability
from tq.cli import times
from tq.cli.base import Brokers, get_env, is_on_command_line
from tq.cli.console import print_message
from tq.cli.numbers import make_integer_parser
from tq.cli.options import app_argument, shared
from tq.cli.startup import permanent_imports
lazy from tq.contrib.outbox.tables import open_database
lazy from tq.contrib.outbox.worker_relay import open_worker_relay


def run(
    context: typer.Context,
    module: Annotated[
        str,
        typer.Argument(
            metavar="MODULE[:APP]",
            help="Python module that defines your tasks, optionally followed by the app's variable name, such as "
            "mail.tasks:app.",
        ),
    ],
    brokers: Brokers = None,
    concurrency: shared.Concurrency = limits.WORKER_CONCURRENCY_DEFAULT,
    ahead: Annotated[
        int,
        typer.Option(
            "--ahead",
            metavar="N",
            parser=make_integer_parser(0, limits.SESSION_TASKS_MAX),
            help="Maximum number of short tasks to prefetch. Use 0 to disable prefetching.",
        ),
    ] = limits.WORKER_PREFETCH_DEFAULT,
    queues: shared.WorkerQueues = None,
    name: Annotated[
        str | None,
        typer.Option(
            "--name", metavar="NAME", help="Name of the worker. [default: host name, process ID and a random suffix]"
        ),
    ] = None,
    drain: Annotated[
        str,
        typer.Option(
            "--drain",
            metavar="DURATION",
            help="Graceful shutdown timeout: how long running tasks have to finish after SIGTERM.",
        ),
    ] = times.format_duration(limits.DRAIN_MS_DEFAULT / 1000),
    max_tasks: Annotated[
        int | None,
        typer.Option(
            "--max-tasks",
            metavar="N",
            parser=make_integer_parser(1),
            help="Restart the worker after it has run N tasks. Useful if your code leaks memory.",
        ),
    ] = None,
    max_memory: Annotated[
        int | None,
        typer.Option(
            "--max-memory-mb",
            metavar="N",
            parser=make_integer_parser(1),
            help="Restart the worker when it uses more than N MiB of memory.",
        ),
    ] = None,
    max_blocked: Annotated[
        str,
        typer.Option(
            "--max-blocked",
            metavar="DURATION",
            help="Restart the worker when an async task has blocked its event loop for this long. Use 0 to never "
            "restart.",
        ),
    ] = times.format_duration(limits.WORKER_BLOCKED_MS_DEFAULT / 1000),
    no_replacement: Annotated[
        bool,
        typer.Option(
            "--no-replacement", help="Never load the app in a second process while long tasks delay a restart."
        ),
    ] = False,
    reload: Annotated[
        bool, typer.Option("--reload", help="Restart the worker when your code changes. Intended for development.")
    ] = False,
    burst: Annotated[
        bool,
        typer.Option(
            "--burst", help="Exit when no work is ready, without waiting for delayed tasks. For scheduled jobs and CI."
        ),
    ] = False,
    fallback: Annotated[
        bool,
        typer.Option(
            "--fallback",
            help="Take only the tasks that the other workers' code cannot replay or does not define. Use it to keep "
            "the outgoing release after a deploy or a rollback.",
        ),
    ] = False,
    celery: Annotated[
        bool, typer.Option("--celery", help="Treat MODULE[:APP] as a Celery app that uses tq as its broker.")
    ] = False,
    metrics: Annotated[
        str | None,
        typer.Option(
            "--metrics",
            metavar="HOST:PORT",
            envvar="TQ_WORKER_METRICS",
            show_envvar=False,
            help="Serve health checks and Prometheus metrics, including your app's own, on this address. Port 0 "
            "selects a free port. Defaults to TQ_WORKER_METRICS.",
        ),
    ] = None,
    outbox: shared.RelayedOutbox = None,
    log_level: shared.LogLevel = "info",
    log_format: shared.LogFormat = "text",
) -> None:
    """Run a worker that takes tasks from the brokers and executes them.

    SIGTERM or Ctrl-C starts a graceful shutdown. A second signal stops the worker immediately.

    Example: tq worker mail:app --concurrency 8 --queues urgent,default
    """
    portability.require_unix("`tq worker`")
    with permanent_imports():
        from tq.client.sync_client import brokers_default
        from tq.observability import log_setup
        from tq.protocol.addresses import parse
        from tq.worker.run import WorkerOptions, main

    if log_format.lower() == "json":
        log_setup.redirect_output_to_json()
    if not is_on_command_line(context, "module"):
        print_message(
            f"no module was given, so this worker serves the sample handlers in {module}. "
            "To serve your own tasks, run `tq-worker MODULE[:APP]`"
        )
    addresses = brokers or brokers_default()
    parse(addresses)  # Report an invalid address before the slow import of the app.
    are_brokers_explicit = is_on_command_line(context, "brokers")
    if are_brokers_explicit:
        os.environ["TQ_BROKERS"] = addresses  # For apps without their own address, also in child processes.
    access = get_env(context).access
    _export_access_options(access)
    target = app_argument.resolve_app_path(module)
    if celery:  # The worker imports tq's Celery adapter, which finds the user's app in the environment.
        os.environ["TQ_CELERY_APP"], target = target, "tq.contrib.celery_transport.task_runner"
        os.environ["TQ_CELERY_WORKER_NAME"] = name or ""
    options = WorkerOptions(
        target,
        brokers=addresses,
        has_explicit_brokers=are_brokers_explicit,
        concurrency=concurrency,
        queues=None if queues is None else list(dict.fromkeys(filter(None, map(str.strip, queues.split(","))))),
        name=name,
        drain_seconds=times.parse_duration("--drain", drain) or 0.0,
        log_level=log_level.lower(),
        log_format=log_format.lower(),
        tasks_max=max_tasks,
        memory_bytes_max=None if max_memory is None else max_memory * limits.MIB,
        should_reload=reload,
        access=access,
        prefetch_max=ahead,
        allows_replacement=not no_replacement,
        metrics_address=metrics or None,
        blocked_ms_max=math.ceil((times.parse_duration("--max-blocked", max_blocked) or 0) * 1000),
        open_relay=_prepare_relay(outbox),
        is_burst=burst,
        is_fallback=fallback,
    )
    raise typer.Exit(main(options))


def _prepare_relay(option: str | None) -> Callable[..., Any]:
    """Return the factory of the worker's outbox relay. A Django project has one without the option."""
    if option:
        open_database(option)  # Report an invalid address before the slow import of the app. This does not connect.

    def open_relay(app: Any, connection: dict[str, Any]) -> Any:
        if option is None and not hasattr(app, "open_worker_outbox"):
            return None

        return open_worker_relay(option, app, connection)

    return open_relay


def _export_access_options(access: Mapping[str, Any]) -> None:
    """Put the API key and CA file in the environment, so that apps in child processes use them too."""
    key = access.get("api_key")
    if key is not None:
        # `key` is either the secret or the path of a file. An inherited TQ_API_KEY would take precedence over that
        # file.
        os.environ.pop("TQ_API_KEY", None)
        os.environ["TQ_API_KEY" if isinstance(key, str) else "TQ_API_KEY_FILE"] = str(key)
    if "ca_file" in access:
        os.environ["TQ_CA_FILE"] = str(access["ca_file"])
