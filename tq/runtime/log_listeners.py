"""Finds the running ``QueueListener`` objects. A ``QueueHandler`` need not refer to its listener, but a thread does."""

from logging.handlers import QueueListener

from tq.runtime.frames import frames_from, module_of, thread_frames


def find_running_listeners() -> list[QueueListener]:
    """Return the running listeners, possibly with duplicates, or an empty list if threads cannot be inspected."""
    owners = [
        frame.f_locals.get("self")
        for innermost in thread_frames().values()
        for frame in frames_from(innermost)
        if module_of(frame) == QueueListener.__module__
    ]
    return [owner for owner in owners if isinstance(owner, QueueListener)]
