"""Handles the signals that stop a broker process or reload its certificates."""

from __future__ import annotations

import os
import signal
from collections.abc import AsyncIterator

import trio

from tq.broker.process import BrokerProcess


async def handle_stop_signals(signals: AsyncIterator[int], process: BrokerProcess) -> None:
    """Request a graceful shutdown on the first signal. On a later one, force it to end without waiting for requests."""
    async for _signal in signals:
        process.is_stop_forced = process.stopping.is_set()
        process.stopping.set()


async def handle_sighup(process: BrokerProcess) -> None:
    """Reload the TLS certificates on each SIGHUP, and also request a shutdown if the signal means that the terminal was
    closed.

    A process that was started by ``nohup``, or without a terminal, never stops on SIGHUP.
    """
    stops_with_terminal = signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN and _has_terminal()
    with trio.open_signal_receiver(signal.SIGHUP) as signals:
        async for _signal in signals:
            if stops_with_terminal and not _has_terminal():
                process.stopping.set()
            await process.certificates.reload_if_changed()


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY))
    except OSError:
        return False
    return True
