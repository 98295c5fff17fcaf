"""Queue settings for tests of blockers."""

from tq.statemachine import commands as c


def set_queue(d, **settings):
    d.execute(c.QueueSet(d.new_operation_id(), "default", "ana", [list(pair) for pair in settings.items()]))
