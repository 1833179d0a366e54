"""The server of `evidence serve`. `readout.show.web` renders its pages.

Start with `routes.py` for the requests, `site.py` for the cached content, and `readouts.py` for when readouts are
computed.
"""
