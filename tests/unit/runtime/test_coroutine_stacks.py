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


@pytest.mark.parametrize(
    ("frame_name", "awaited_name"), [("cr_frame", "cr_await"), ("gi_frame", "gi_yieldfrom"), ("ag_frame", "ag_await")]
)
def test_awaited_object_of_a_running_coroutine_is_not_read(frame_name, awaited_name):
    frame, awaited = inspect.currentframe(), property(lambda _: pytest.fail("this can crash Python 3.11 and 3.12"))
    running = type("Running", (), {frame_name: frame, awaited_name: awaited})()
    assert coroutine_frames(running) == [frame]
