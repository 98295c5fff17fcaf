"""The ``tq`` command line and its installed entry points.

Start with ``main.py``, which builds the program from ``commands/``. ``base.py`` has what all commands share.
"""

from tq.cli.startup import permanent_imports


def broker_program() -> None:
    """Run ``tq-broker``, which is ``tq broker``."""
    program("broker")


def worker_program() -> None:
    """Run ``tq-worker``, which is ``tq worker`` with the sample handlers as its default module."""
    program("worker", module="tq.samples")


def program(command: str = "", **defaults: str) -> None:
    """Run the command line. ``tq.cli.main.main`` describes the arguments.

    Ctrl-C during the slow imports exits without a traceback. If a dependency is missing because only the client package
    is installed, the command exits with installation instructions.
    """
    try:
        with permanent_imports():
            from tq.cli.main import main
    except KeyboardInterrupt:
        raise SystemExit(130) from None  # This is the conventional exit status after SIGINT.
    except ModuleNotFoundError as error:
        raise SystemExit(_format_missing_dependency(error)) from error
    try:
        main(command, **defaults)
    except ModuleNotFoundError as error:
        if not _is_imported_by_tq(error):
            raise
        raise SystemExit(_format_missing_dependency(error)) from error


def _is_imported_by_tq(error: ModuleNotFoundError) -> bool:
    frame = error.__traceback__
    while frame is not None and frame.tb_next is not None:
        frame = frame.tb_next
    return frame is not None and str(frame.tb_frame.f_globals.get("__name__")).startswith("tq.")


def _format_missing_dependency(error: ModuleNotFoundError) -> str:
    return (
        f"tq: {error.name} is not installed. In a clone of the tq repository, run "
        "`pip install './deploy/client[worker]'` for a worker, or `pip install './deploy/client[broker]'` for a broker."
    )
