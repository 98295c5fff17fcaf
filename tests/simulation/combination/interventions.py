"""What an operator, or the passage of time, does to a running program. Each function receives the ``Driver``."""

from contextlib import contextmanager

from tests.simulation.combination.program import MAIN
from tests.simulation.combination.setup import Release
from tq.durable.replay.matching import AMBIGUOUS_THREADS

FORTY_DAYS_S = 40 * 86_400  # Longer than every default retention period.

# ---- Interruptions -----------------------------------------------------------------------------------


def wait_then_answer(driver):
    with _held_back(driver):
        driver.stage.advance(FORTY_DAYS_S)


def answer_then_wait(driver):
    with _held_back(driver):
        driver.serve()
        driver.stage.advance(FORTY_DAYS_S)


@contextmanager
def _held_back(driver):
    """Keep the task from resuming during the block. Other tasks continue."""
    driver.client.pause(MAIN)
    driver.wait_for_suspension()
    yield
    driver.client.resume(MAIN)


def cancel(driver):
    if driver.handle.cancel() == "cancelled":
        driver.journal.write("cancelled")


def cancel_and_retry(driver):
    if driver.handle.cancel(wait=60) == "cancelled":
        driver.retry()


def add_defaults(driver):
    driver.deploy(Release(has_new_defaults=True))


# ---- Resolutions of a pause --------------------------------------------------------------------------


def use_recorded(driver, divergence):
    if AMBIGUOUS_THREADS in divergence.detail:
        roll_back(driver, divergence)
        return
    call = divergence.recorded if divergence.recorded in divergence.held else None
    driver.client.resolve(driver.handle.id, "use-recorded", call=call)


def run_new(driver, divergence):
    driver.client.resolve(driver.handle.id, "run-new", call=divergence.held[0], allow_repeat=True)


def skip(driver, divergence):
    driver.client.resolve(driver.handle.id, "skip", allow_repeat=True)


def roll_back(driver, divergence):
    driver.deploy(Release())
    if driver.handle.status().divergence:
        driver.client.resolve(driver.handle.id, "retry")
