"""Fake disk usage."""


class Use:
    def __init__(self, reusable=0, log=0, coming=0, dirty=0):
        self.reusable_bytes, self.compactable_log_bytes, self.coming, self.dirty_bytes = reusable, log, coming, dirty
        self.log_bytes = log

    def pending_bytes(self, taken_bytes):
        return self.coming
