"""The command line: parses options and prints results. Start at `main.py`, which lists each command's module."""
