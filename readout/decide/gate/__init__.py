"""The offline gate: decides from evaluation cases whether a candidate is good enough to get any traffic.

Start with `results.judge`. It compares each score in `scores`, with the confidence intervals of `intervals`.
"""
