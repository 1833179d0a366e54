"""`evidence doctor`: finds what is wrong with the producers, from a sample of the topics.

Start with `diagnosis.py`, which runs everything. `sample.py` reads the topics, and `findings.py` builds the report with
the texts of `findings.toml`. The other modules have checks: functions that take a sample and yield results.
"""
