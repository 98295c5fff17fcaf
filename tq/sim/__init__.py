"""The deterministic simulator and the history checkers, used by ``tq verify``, ``tq.testing`` and tq's own tests.

Start with ``scenario.py``, which runs one seed on the cluster in ``cluster.py``.
"""
