"""Computes one metric at many points in time, as rollback rules need it.

Start with `observing`, which reduces events to `observations`. Then `timeline` finds the entries, `readings` computes
their values at any time, and `sliding` does so for sliding windows. `steps` gives a request one reading.
`query` is the equivalent SQL. Rules on single requests use `requests` instead.
"""
