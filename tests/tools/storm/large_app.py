"""An application with 300 task types, 20 queues, 10 named limits, 30 hooks and 30 schedules."""

from tq import App, Finished

app = App()
LIMITS = [app.limit(f"limit{number}", rate="100/s") for number in range(10)]


def job() -> None:
    return None


def record(task: Finished[None]) -> None:
    return None


for number in range(300):
    task = app.task(name=f"shop.tasks.job{number}", queue=f"q{number % 20}", limits=LIMITS[number : number + 1])(job)
    if number < 30:
        app.on_finished(task, name=f"shop.hooks.record{number}", queue="q0")(record)
        app.cron("0 2 1 1 *")(task)
