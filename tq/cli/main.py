"""Builds the ``tq`` application from the modules in ``tq.cli.commands``, and runs it."""

import logging
import sys
import warnings
from collections.abc import Iterable
from importlib import import_module
from typing import Annotated, Any

import typer

from tq.cli.base import EXIT_FAILED, EXIT_INTERRUPTED, EXIT_USAGE, CliEnv, reports_errors
from tq.cli.console import close_output, echo, is_output_error, prepare_streams, print_message
from tq.cli.help_layout import SUMMARIES, Command, Group, Root
lazy from tq.revision import revision
lazy from tq.version import VERSION

SHARED_MODULES = {
    "status": "tasks",
    "list": "tasks",
    "retry": "retry_purge",
    "purge": "retry_purge",
    "cluster-status": "cluster",
    "audit": "keys",
}
"""The modules of the commands that do not have one with their own name."""
COMMANDS = {name: SHARED_MODULES.get(name, name.replace("-", "_")) for name in SUMMARIES}
"""The module in ``tq.cli.commands`` that defines each command."""
FUNCTIONS = {
    "list": "list_tasks",
    "cluster-status": "status",
    "queue-depth": "depth",
    **dict.fromkeys(("bench", "broker", "dev", "verify", "worker"), "run"),
}
"""The functions of the commands that do not have one with their own name."""
SETTINGS: dict[str, dict[str, Any]] = {
    # The benchmark has its own argument parser, which also handles --help.
    "bench": {"help_option_names": [], "ignore_unknown_options": True, "allow_extra_args": True},
    # The command rejects extra arguments itself, because the parser's message would quote a password in them.
    "outbox": {"allow_extra_args": True},
}
GROUPS = frozenset({"jobs", "queues", "limits", "cron", "hooks", "workers", "cluster", "config", "keys", "certs"})
"""The commands that have subcommands, whose modules have a function ``new_group``. Shell completion lists them last."""
EPILOG = (
    "Run tq COMMAND --help for a command's options and examples.\n\n"
    "Exit codes: 0 success, 1 failure, 2 invalid usage or configuration, 3 cluster unreachable, 4 access denied."
)


def _print_version(is_requested: bool) -> None:
    if is_requested:
        commit = revision()
        echo(f"tq {VERSION} ({commit})" if commit else f"tq {VERSION}")
        raise typer.Exit


def new_app(first_argument: str | None = None) -> typer.Typer:
    """Build the application, and import only the command modules that a command line with ``first_argument`` needs.

    Without ``first_argument``, every command is loaded, so that the caller can inspect them all.
    """
    if first_argument is None:
        return _load_commands(dict.fromkeys(COMMANDS.values()))
    if first_argument in COMMANDS:
        return _load_commands([COMMANDS[first_argument]])
    return _list_commands()


def _load_commands(modules: Iterable[str]) -> typer.Typer:
    app = _new_root(Root)
    for module_name in modules:
        module = import_module(f"tq.cli.commands.{module_name}")
        for name in [name for name in COMMANDS if COMMANDS[name] == module_name]:
            if name in GROUPS:
                app.add_typer(_prepare(module.new_group()), name=name, cls=Group, short_help=SUMMARIES[name])
            else:
                function = reports_errors(getattr(module, FUNCTIONS.get(name, name.replace("-", "_"))))
                settings = SETTINGS.get(name)
                app.command(name, cls=Command, context_settings=settings, short_help=SUMMARIES[name])(function)
    return app


def _prepare(group: typer.Typer) -> typer.Typer:
    """Give a group's subcommands the same error handling and help layout as the other commands."""
    for command in group.registered_commands:
        command.cls = Command
    for entry in (*group.registered_commands, group.registered_callback):
        if entry is not None and entry.callback is not None:
            entry.callback = reports_errors(entry.callback)
    return group


def _list_commands() -> typer.Typer:
    """Build an application with a placeholder for each command, which is enough to list, suggest and complete names."""
    app = _new_root(_RootWithPlaceholders)
    modules = list(COMMANDS.values())
    # This is the order in which Typer lists the loaded commands.
    for name in sorted(COMMANDS, key=lambda name: (name in GROUPS, modules.index(COMMANDS[name]))):
        app.command(name, short_help=SUMMARIES[name])(lambda: None)
    return app


class _RootWithPlaceholders(Root):
    """The ``tq`` command, which replaces a placeholder before that command runs or its arguments are completed."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        if (name := args[0]) in COMMANDS:
            self.add_command(typer.main.get_group(new_app(name)).commands[name])
        return super().resolve_command(ctx, args)


def _new_root(cls: type[Root]) -> typer.Typer:
    app = typer.Typer(
        name="tq",
        cls=cls,
        no_args_is_help=True,
        rich_markup_mode=None,
        pretty_exceptions_enable=False,
        epilog=EPILOG,
        context_settings={"help_option_names": ["-h", "--help"]},
    )

    @app.callback()
    def root(
        context: typer.Context,
        version: Annotated[
            bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version and exit.")
        ] = False,
    ) -> None:
        """A distributed task queue for Python, with durable execution and a built-in, highly available broker.

        Example: tq dev
        """
        if context.obj is None:
            context.obj = CliEnv()

    return app


TYPOGRAPHIC_DASHES = ("–", "—", "−")
"""The characters that word processors substitute for hyphens."""


def _has_celery_app_option(arguments: list[str]) -> bool:
    """Return whether the arguments specify the app as Celery does, before the command or after one that loads it."""
    candidates = arguments if arguments[:1] in (["worker"], ["dev"], ["replay"]) else arguments[:1]
    return any(text.startswith("-A") or text.partition("=")[0] == "--app" for text in candidates)


def main(command: str = "", **defaults: str) -> None:
    """Run the command in ``sys.argv``, and report typographic dashes and output errors without a traceback.

    Args:
        command: The command that the executable stands for. ``sys.argv`` then has only that command's arguments.
        defaults: Default values for the parameters of ``command``.
    """
    arguments = [command, *sys.argv[1:]] if command else sys.argv[1:]
    prepare_streams()
    logging.getLogger("tq.client.waiting").setLevel(logging.ERROR)  # Commands explain their own waits.
    warnings.showwarning = lambda message, *_where: print_message(f"tq: {message}")
    try:
        app = new_app(arguments[0] if arguments else "")
        # Without explicit arguments, Typer reads ``sys.argv`` and expands its wildcards on Windows.
        app(args=arguments if command else None, prog_name="tq", default_map={command: defaults})
    except SystemExit as end:
        argument = next((text for text in arguments if text.startswith(TYPOGRAPHIC_DASHES)), None)
        if end.code == EXIT_USAGE and argument is not None:
            name = argument.lstrip("".join(TYPOGRAPHIC_DASHES))
            print_message(
                f"{argument!r} starts with a typographic dash instead of a hyphen. Retype it as "
                f"{'--' if len(name) > 1 else '-'}{name}"
            )
        if end.code == EXIT_USAGE and _has_celery_app_option(arguments):
            print_message("tq has no -A or --app option here. Pass the module as an argument: `tq worker MODULE[:APP]`")
        raise
    except KeyboardInterrupt:  # During shell completion, or before the command started.
        raise SystemExit(EXIT_INTERRUPTED) from None
    except OSError as error:
        if not is_output_error(error):
            raise
        print_message(f"tq: cannot write to standard output: {error.strerror}")
        close_output()
        raise SystemExit(EXIT_FAILED) from None
