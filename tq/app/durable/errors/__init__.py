"""Stores a step's error in its record, and rebuilds it without importing or unpickling anything.

A record has the error in two layers. Every release reads the *packed* form (``packed.py``), which has only text for the
values that the codec rejects. The *details* (``describe.py``) add those values' structure, and older workers ignore
them. A record without details is rebuilt from the packed form alone, so that its replay takes the recorded branch.
"""
