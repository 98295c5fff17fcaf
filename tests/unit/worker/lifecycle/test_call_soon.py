"""Scheduling functions on the worker's event loop from other threads."""

import threading

import trio

from tq.worker.lifecycle.call_soon import CallSoon


async def test_paused_loop_runs_nothing_until_it_is_resumed() -> None:
    call_soon, ran = CallSoon(), threading.Event()
    call_soon.start()

    def pause() -> None:
        with call_soon.pause_loop(20):
            call_soon(ran.set)
            assert not ran.wait(0.05)
        assert ran.wait(20)

    await trio.to_thread.run_sync(pause)
