"""`evidence dlq`. `cli.py` has the commands, and `output.py` formats their output."""
