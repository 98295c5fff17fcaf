"""Charts, graphs and timelines, rendered as SVG on the server. Start with ``charts.py``."""
