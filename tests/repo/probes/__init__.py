"""Programs that tests run in a new process, to observe what tq does there."""
