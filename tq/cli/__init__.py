"""The ``tq`` command line. ``program`` is the installed entry point."""

from __future__ import annotations

from tq.cli.startup import permanent_imports


def program() -> None:
    """Run the command line.

    Ctrl-C during the slow imports exits without a traceback. If a dependency is missing because only the client package
    is installed, the command exits with installation instructions.
    """
    try:
        with permanent_imports():
            from tq.cli.main import main
    except KeyboardInterrupt:
        # 130 is the conventional exit status after SIGINT.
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
    """Return whether the failed import was made by a tq module rather than by user code."""
    frame = error.__traceback__
    while frame is not None and frame.tb_next is not None:
        frame = frame.tb_next
    return frame is not None and str(frame.tb_frame.f_globals.get("__name__")).startswith("tq.")


def _format_missing_dependency(error: ModuleNotFoundError) -> str:
    return (
        f"tq: {error.name} is not installed. In a clone of the tq repository, run "
        "`pip install './deploy/client[worker]'` for a worker, or `pip install './deploy/client[broker]'` for a broker."
    )
