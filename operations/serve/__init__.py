"""The server of `evidence serve`. `readout.show.web` renders its pages.

Start with `routes.py` for the requests, and `site.py` for the cached content.
"""
