import inspect

import pytest

from tq.runtime.coroutine_stacks import coroutine_frames


def test_running_coroutine_has_only_its_own_frame():
    """The calls fill CPython's inline caches with values that ``cr_await`` can mistake for a suspension."""

    def check(frame):
        assert coroutine_frames(running) == [frame]

    class Checker:
        def __call__(self, frame):
            check(frame)

    async def run():
        for _ in range(300):
            for call in (check, Checker()):
                call(inspect.currentframe())

    running = run()
    with pytest.raises(StopIteration):
        running.send(None)


def test_awaited_object_of_a_running_coroutine_is_not_read():
    class Running:
        cr_frame, cr_running = inspect.currentframe(), True

        @property
        def cr_await(self):
            pytest.fail("this can crash Python 3.11 and 3.12")

    assert coroutine_frames(Running()) == [Running.cr_frame]
