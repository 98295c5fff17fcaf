"""``python -m tq``, which runs the ``tq`` command even if its script is not on the path."""

from tq.cli import program

if __name__ == "__main__":
    program()
