"""`evidence doctor`: finds what is wrong with the producers, from a sample of the topics.

`sample` reads the topics. Every other module has checks: functions that look at the sample, or at what it has of one
flag, and yield results. `findings` makes the report of them, with the texts of `findings.toml`. `cli` runs it all.
"""
