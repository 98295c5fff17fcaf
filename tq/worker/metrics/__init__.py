"""The Prometheus endpoint of ``tq worker --metrics``. A worker without that option never imports this package.

Start with ``server.py``.
"""
