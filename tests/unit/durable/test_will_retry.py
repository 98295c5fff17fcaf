"""``will_retry`` is binding, includes a step's tries, and has the same answer in a replay."""

import asyncio

import pytest
import trio

from tq import App, Debounce, Fatal, Retry, current, now, sleep, step
from tq.testing import memory_broker

HOUR = 3_600
ONCE, THRICE = Retry(max_attempts=1), Retry(max_attempts=3)


@pytest.fixture
def broker():
    with memory_broker() as broker:
        yield broker


def run(broker, task, seconds=900):
    broker.run(task.app)
    handle = task.submit()
    broker.advance(seconds)
    return handle.status()


@step
def send_sms() -> None:
    raise ConnectionError


@step
def send_mail() -> None: ...


@pytest.mark.parametrize(
    ("retry", "error", "delay", "attempts"),
    [
        (Retry(backoff_base=40, jitter=0), ConnectionError, 0, 2),
        (Retry(backoff_base=99, factor=10, jitter=0.9), ConnectionError, 0, None),
        (Retry(backoff_base=40, jitter=0), ConnectionError, 80, 2),
        (None, lambda: Retry.after(200), 0, 1),
        (None, lambda: Retry.after(60), 0, 2),
    ],
)
def test_each_promised_attempt_starts_before_the_deadline(broker, retry, error, delay, attempts):
    app, answers = App(), {}

    @app.task(name="call", retry=retry, deadline=100)
    def call() -> None:
        answers.setdefault(current().id, []).append(current().will_retry(failure := error()))
        if current().attempt == 1:
            current().wait_cancelled(delay)
        raise failure

    broker.run(app)
    handles = [call.submit() for _ in range(4)]
    broker.advance(300)
    for handle in handles:
        own = answers[handle.id]
        assert (handle.status().reason, own) == ("deadline", [True] * ((attempts or max(2, len(own))) - 1) + [False])


@pytest.mark.parametrize(
    ("of_step", "options", "error", "expected"),
    [
        ({"retry": THRICE}, {"retry": ONCE}, OSError, [True, True, False]),
        ({"retry": THRICE, "timeout": 60}, {"retry": ONCE}, OSError, [True, True, False]),
        ({"retry": Retry(max_attempts=2)}, {"retry": Retry(max_attempts=2)}, OSError, [True, True, True, False]),
        ({"retry": THRICE}, {}, lambda: Fatal("declined"), [False]),
        ({"retry": THRICE}, {"give_up_on": OSError}, OSError, [False]),
        ({"retry": Retry(backoff_base=40, jitter=0)}, {"deadline": 100}, OSError, [True, False]),
    ],
)
def test_a_step_counts_its_own_tries(broker, of_step, options, error, expected):
    answers = []

    @step(name="charge", **of_step)
    def charge() -> None:
        answers.append(current().will_retry(failure := error()))
        raise failure

    status = run(broker, App().durable_task(name="sell", **options)(lambda: charge()))
    assert (status.state, answers) == ("dead", expected)


@pytest.mark.parametrize("case", ["sleep", "sleep in handler", "later failure", "reading", "loop", "finally"])
def test_a_replay_receives_the_answer_with_which_the_task_has_continued(broker, case):
    mails, failures = [], [OSError, OSError]

    @step(name="mail")
    def mail(user: int) -> None:
        mails.append(user)

    @step(name="close")
    def close() -> None:
        if case == "later failure" and failures:
            raise failures.pop()

    @App().durable_task(name="remind", retry=THRICE)
    def remind() -> None:
        for user in range(3 if case == "loop" else 1):
            try:
                send_sms()
            except ConnectionError as error:
                if case == "reading":
                    now()
                if current().will_retry(error):
                    raise
                mail(user)
                if case == "sleep in handler":
                    sleep(HOUR)
            finally:
                if case == "finally":
                    send_mail()
            sleep(HOUR)
        close()

    assert (run(broker, remind, 4 * HOUR).state, mails) == ("completed", [0, 1, 2] if case == "loop" else [0])


@pytest.mark.parametrize("source", ["step", "function"])
@pytest.mark.parametrize("case", ["raise", "sleep", "wrapped", "replaced", "group"])
def test_the_next_attempt_asks_again_although_a_step_has_followed_the_answer(broker, case, source):
    effects, answers = [], {}

    def note(name: str) -> None:
        step(name=name)(lambda: effects.append(name))()

    @App().durable_task(name="remind", retry=THRICE)
    def remind() -> None:
        note("before")
        try:
            if source == "step":
                send_sms()
            raise ConnectionError
        except ConnectionError as error:
            answers[current().attempt] = answer = current().will_retry(error)
            note("audit")
            if case == "sleep":
                sleep(5)
            if answer:
                if case == "wrapped":
                    raise OSError from error
                if case == "replaced":
                    raise Retry.after(5) from None
                if case == "group":
                    raise ExceptionGroup("", [error]) from None
                raise
            note("fallback")
        sleep(HOUR)

    assert (run(broker, remind, 2 * HOUR).state, effects) == ("completed", ["before", "audit", "fallback"])
    assert answers[2] is True


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_new_answer_never_continues_a_block_that_has_been_closed(broker, is_cancelled):
    effects = []
    audit, fallback, close = (step(name=name)(lambda name=name: effects.append(name)) for name in "afc")

    @App().durable_task(name="remind", retry=THRICE)
    def remind() -> None:
        try:
            send_sms()
        except ConnectionError as error:
            answer = current().will_retry(error)
            audit()
            if answer:
                raise
            fallback()
        finally:
            close()

    id = run(broker, remind, 1).id
    if is_cancelled:
        broker.client.cancel(id)
    broker.advance(900)
    info = broker.client.get(id)
    assert (info.durable_status or info.state, effects) == ("cancelled" if is_cancelled else "paused", ["a", "c"])


def test_a_handled_error_keeps_its_answer_when_another_error_ends_the_attempts(broker):
    effects = []
    note = step(name="note")(lambda what: effects.append(what))

    @App().durable_task(name="remind", retry=THRICE)
    def remind() -> None:
        try:
            raise KeyError
        except KeyError as error:
            note(current().will_retry(error))
            send_sms()

    assert (run(broker, remind).state, effects) == ("dead", [True])


def test_concurrent_branches_receive_their_own_answers(broker):
    mails = []

    @step(name="sms")
    async def sms(user: int) -> None:
        raise KeyError if user else ConnectionError

    @step(name="mail")
    async def mail(user: int) -> None:
        mails.append(user)

    async def notify(user: int) -> None:
        try:
            await sms(user)
        except (KeyError, ConnectionError) as error:
            if current().will_retry(error):
                raise
            await mail(user)

    @App(runtime="trio").durable_task(name="remind", retry=THRICE, give_up_on=KeyError)
    async def remind() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(notify, 1)
            nursery.start_soon(notify, 0)

    assert (run(broker, remind).state, sorted(mails)) == ("completed", [0, 1])


@pytest.mark.parametrize("form", ["gather", "slow sibling", "task group", "collected"])
def test_each_asyncio_branch_reaches_its_fallback_after_a_step(broker, form):
    effects = []

    @step(name="sms")
    async def sms(user: int) -> None:
        raise ConnectionError

    @step(name="note")
    async def note(what: str, user: int) -> None:
        await asyncio.sleep(user if form == "slow sibling" else 0)
        effects.append((what, user))

    async def notify(user: int) -> None:
        try:
            await sms(user)
        except ConnectionError as error:
            answer = current().will_retry(error)
            await note("audit", user)
            if answer:
                raise
            await note("mail", user)

    @App(runtime="asyncio").durable_task(name="remind", retry=THRICE)
    async def remind() -> None:
        if form == "task group":
            async with asyncio.TaskGroup() as tasks:
                for user in range(2):
                    tasks.create_task(notify(user))
        else:
            for error in await asyncio.gather(notify(0), notify(1), return_exceptions=form == "collected"):
                if error is not None:
                    raise error

    assert run(broker, remind, 60).state == "completed"
    assert sorted(effects) == [(what, user) for what in ("audit", "mail") for user in range(2)]


def test_a_question_before_the_first_step_leaves_the_task_replaceable(broker):
    app, written = App(), []
    write = step(name="write")(lambda version: written.append(version))

    @app.durable_task(name="sync", retry=Retry(backoff_base=60), unique=Debounce("key", 1))
    def sync(version: int) -> None:
        if version == 1 and current().attempt == 1 and current().will_retry(error := ConnectionError()):
            raise error
        write(version)

    broker.run(app)
    for version in (1, 2):
        sync.submit(version)
        broker.advance(3)
    broker.run_until_done()
    assert written == [2]


def test_a_manual_retry_asks_again(broker):
    answers = []

    @App().durable_task(name="remind", retry=Retry(max_attempts=2))
    def remind() -> None:
        try:
            send_sms()
        except ConnectionError as error:
            answers.append(current().will_retry(error))
            raise

    broker.client.retry(run(broker, remind).id)
    broker.advance(60)
    assert answers == [True, False, True, False]


@pytest.mark.parametrize(
    "options", [{"retry": Retry(max_attempts=2)}, {"retry": Retry(backoff_base=30, factor=9), "deadline": 100}]
)
def test_progress_after_a_negative_answer_brings_no_retry(broker, options):
    answers = {}

    @App().durable_task(name="remind", **options)
    def remind() -> None:
        answer = current().will_retry(error := ConnectionError())
        answers.setdefault(current().attempt, answer)  # The deadline causes another replay.
        if not answer:
            send_mail()
        raise error

    assert (run(broker, remind).state, answers) == ("dead", {1: True, 2: False})


def test_a_saga_that_pauses_at_a_bug_runs_again(broker):
    app, answers = App(), []
    release = app.task(name="release")(lambda: None)

    @app.durable_task(name="order", retry=ONCE)
    def order() -> None:
        step(name="reserve", undo=release)(lambda: None)()
        answers.append(current().will_retry(error := NameError()))
        raise error

    assert (run(broker, order).durable_status, answers) == ("paused", [True])


@pytest.mark.parametrize(
    ("options", "expected"), [({"retry": ONCE}, False), ({"give_up_on": OSError}, False), ({"retry": THRICE}, True)]
)
def test_a_batch_is_retried_unless_its_items_fail_together(broker, options, expected):
    app, answers = App(), []

    @app.batch_task(name="save", size=2, **options)
    def save(items: list[int]) -> None:
        answers.append(current().will_retry(error := OSError()))
        raise error

    broker.run(app)
    save.submit_many([(1,), (2,)])
    broker.advance(300)
    assert (answers[0], len(answers) > 1, answers[-1]) == (expected, expected, False)
