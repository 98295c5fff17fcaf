"""The client's methods, written as generators that both the blocking and the asynchronous client run.

Start with ``base.py``. ``Operations`` in ``tasks.py`` combines the methods of all subjects.
"""
