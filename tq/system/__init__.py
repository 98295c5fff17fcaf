"""Interfaces for the clock, randomness and the disk, and their real implementations.

All other code receives these objects as arguments. The simulator (``tq/sim``) implements the same interfaces, so it
tests the code that runs in production.

Sockets are not covered here. Drivers such as ``broker/server/listen.py`` and ``client/io/sync_driver.py`` open them
with trio or the standard library, and objects without I/O decide what is sent.

Start with ``interfaces.py``.
"""

from tq.system.clock import RealClock, thread_cpu_s
from tq.system.disk import LOCK_NAME, RealDisk, RealFile
from tq.system.interfaces import Clock, Disk, File, Random
from tq.system.randomness import RealRandom
