"""The file in the worker's directory that has a line for each effect, so that a repeated step is visible."""


def record(subject: str, effect: str) -> None:
    with open("ledger.txt", "a") as ledger:
        print(subject, effect, file=ledger)
