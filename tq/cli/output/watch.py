"""Implements ``--watch`` for all commands that have it.

A terminal is cleared and redrawn. In a pipe or a dumb terminal, successive tables are separated by an empty line. JSON
output is one line per refresh, and YAML one document. An unreachable broker is reported and retried, because users
often watch in order to see a cluster recover.
"""

from collections.abc import Callable, Iterator
from typing import Any

from tq.cli import times
from tq.cli.base import CliEnv, Format
from tq.cli.console import echo, print_message
from tq.cli.output import render
from tq.errors import BrokerUnavailable, NotLeader

IDLE_CHECK_S = 5.0
"""How long to wait without an event before checking that a broker is still reachable."""
CLEAR_SCREEN = "\x1b[H\x1b[2J"
LINES_RESERVED = 4
"""The terminal lines reserved for messages above and below a table."""


def fetch_and_print[T](
    env: CliEnv,
    output: Format,
    interval_s: float | None,
    fetch: Callable[[], T],
    print_table: Callable[[T, int | None], None],
    to_json: Callable[[T], Any] = render.to_json,
) -> T:
    """Fetch and print a result once and return it, or repeat every ``interval_s`` seconds until Ctrl-C.

    Args:
        to_json: Converts the result for JSON and YAML output.
        print_table: Prints the result as a table. Its second argument is the maximum number of lines, or None.
    """
    if interval_s is None:
        result = fetch()
        if output is Format.TABLE:
            print_table(result, None)
        else:
            render.print_document(to_json(result), output)
        return result
    for number, result in enumerate(_fetch_repeatedly(env, interval_s, fetch)):
        if output is Format.JSON:
            render.print_json_line(to_json(result))
        elif output is Format.YAML:
            echo("---")
            render.print_document(to_json(result), output)
        elif env.can_redraw():
            echo(CLEAR_SCREEN, nl=False, raw=env.is_terminal())
            interval, now = times.format_duration(interval_s), times.format_time_of_day(env.now())[:8]
            render.print_styled(env, f"every {interval}, at {now} UTC (Ctrl-C to stop)")
            print_table(result, env.terminal_size()[1] - LINES_RESERVED)
        else:
            if number:
                echo()
            print_table(result, None)
    raise AssertionError("only Ctrl-C ends the loop")


def _fetch_repeatedly[T](env: CliEnv, interval_s: float, fetch: Callable[[], T]) -> Iterator[T]:
    while True:
        try:
            yield fetch()
        except (BrokerUnavailable, NotLeader) as error:
            print_message(f"tq: {error.message}")
        env.sleep(interval_s)


def follow_events(events: Any, ping: Callable[[], object]) -> Iterator[Any]:
    """Yield events until the stream is closed, and report when the broker connection is lost or restored.

    Args:
        events: The client's event stream. It reconnects automatically. Iteration stops after ``IDLE_CHECK_S`` without
            an event, and can then be resumed.
        ping: Makes a cheap request to check the connection.
    """
    is_lost = False
    while True:
        for event in events:
            is_lost = False
            yield event
        if events.closed:
            return
        try:
            ping()
        except (BrokerUnavailable, NotLeader) as error:
            if not is_lost:
                print_message(f"tq: {error.message}. Waiting for a broker")
            is_lost = True
        else:
            if is_lost:
                print_message("tq: reconnected to a broker")
            is_lost = False
