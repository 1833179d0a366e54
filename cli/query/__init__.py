"""`evidence query`: one SQL statement over the views of a lake.

`cli.py` checks and runs the statement, and `formats.py` prints the result.
"""
