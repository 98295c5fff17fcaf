"""Stores a step's error in its record, and rebuilds it without importing or unpickling anything.

A record has the error in two layers. Every release reads the *packed* form (``packed.py``), which has only text for the
values that the codec rejects. The *details* (``describe.py``) add those values' structure, and older workers ignore
them. A record without details is rebuilt from the packed form alone, so that its replay takes the recorded branch.

**This package is frozen: tq stores an error's data, and imitates no further class or method.** Change it only if a step
repeats, a credential is stored, or an earlier release did better. Read decision record 0020 first.

Start with ``packed.py``.
"""
