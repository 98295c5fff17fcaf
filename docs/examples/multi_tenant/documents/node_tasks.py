"""The signature of the task that `words.mjs` runs. It has its own app, so that no Python worker claims it."""

from tq import App

node = App()


@node.task(name="count_words", queue="documents.node")
def count_words(text: str) -> int:
    raise NotImplementedError
