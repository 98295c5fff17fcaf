"""A queue that passes deliveries from the threads that fetch them to the thread that drains the connection."""

import socket
import threading
from collections import deque


class Inbox[T]:
    def __init__(self) -> None:
        self._items: deque[T] = deque()
        self._changed = threading.Condition()
        # An event loop cannot wait for a condition variable. It watches a socket instead, which ``descriptor`` creates
        # on demand, and which holds one byte while there are items.
        self._wakeup_sockets: tuple[socket.socket, socket.socket] | None = (
            None  # The (read, write) ends of a socket pair.
        )

    @property
    def descriptor(self) -> int:
        """A file descriptor for an event loop, which is readable while the queue is not empty."""
        with self._changed:
            if self._wakeup_sockets is None:
                self._wakeup_sockets = socket.socketpair()
                if self._items:
                    self._wakeup_sockets[1].send(b"\0")
            return self._wakeup_sockets[0].fileno()

    def put(self, item: T) -> None:
        """Append an item. If the inbox was empty, make the wakeup socket readable for a watching event loop."""
        with self._changed:
            if self._wakeup_sockets is not None and not self._items:
                self._wakeup_sockets[1].send(b"\0")
            self._items.append(item)
            self._changed.notify()

    def take(self, timeout: float | None) -> T:
        """Remove and return the oldest item. Raises TimeoutError if none arrives in time."""
        with self._changed:
            if not self._changed.wait_for(lambda: self._items, timeout):
                raise TimeoutError("no message arrived before the timeout")
            item = self._items.popleft()
            if self._wakeup_sockets is not None and not self._items:
                self._wakeup_sockets[0].recv(1)
            return item

    def close(self) -> None:
        """Close the wakeup sockets. The event loop must no longer be watching them."""
        with self._changed:
            for end in self._wakeup_sockets or ():
                end.close()
            self._wakeup_sockets = None
