"""The command line. ``program`` is what is installed as ``tq``."""

from __future__ import annotations


def program() -> None:
    """Ctrl-C while its parts are loaded, which takes a moment, is no error. Nor is it one of tq if there are only the
    packages of a client."""
    try:
        from tq.cli.main import main
    except KeyboardInterrupt:
        raise SystemExit(130) from None
    except ModuleNotFoundError as error:
        raise SystemExit(_format_missing_dependency(error)) from error
    try:
        main()
    except ModuleNotFoundError as error:
        if not _is_imported_by_tq(error):
            raise
        raise SystemExit(_format_missing_dependency(error)) from error


def _is_imported_by_tq(error: ModuleNotFoundError) -> bool:
    """A module of tq asked for it, not one of the user."""
    at = error.__traceback__
    while at is not None and at.tb_next is not None:
        at = at.tb_next
    return at is not None and str(at.tb_frame.f_globals.get("__name__")).startswith("tq.")


def _format_missing_dependency(error: ModuleNotFoundError) -> str:
    return (
        f"tq: {error.name} is not installed. In a clone of the tq repository, run "
        "`pip install './deploy/client[worker]'` for a worker. "
        "For a broker, uninstall tq-client and run `pip install .`."
    )
