"""The web UI. Start with ``pages.py``, which lists the routes. ``site.py`` has what all pages share."""
