"""A lazy factory on the main thread leaves ``asyncio.get_event_loop()`` working."""

import subprocess
import sys

# Only a new interpreter has a main thread whose loop was never set.
PROGRAM = """
import asyncio, contextlib, sys
from tq.worker.lazy_resources import LazyResource

def create(factory):
    assert LazyResource(lambda stack: factory(), contextlib.ExitStack()).create_in_this_thread()

def run():
    asyncio.run(asyncio.sleep(0))

def set_and_close():
    asyncio.set_event_loop(asyncio.new_event_loop())
    asyncio.get_event_loop().close()

asyncio.set_event_loop(None)
loop = asyncio.new_event_loop()
for factory in (lambda: asyncio.set_event_loop(loop), run, set_and_close):
    create(factory)
    assert asyncio.get_event_loop() is loop
"""


def test_factory_that_runs_its_own_loop_preserves_the_current_one():
    process = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr
