"""What happened to a flag over time.

Start with `survey`, which counts the flag's `traffic`. `experiment` interprets those counts by the current flag file.
"""
