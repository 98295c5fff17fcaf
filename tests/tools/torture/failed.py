class TortureFailed(Exception):
    """The run could not finish: a process did not start or stop, or the tasks did not drain."""
