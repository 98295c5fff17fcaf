"""The deterministic simulator and the history checkers, used by ``tq verify``, ``tq.testing`` and tq's own tests."""
