"""Runs the readouts of `respond` and `serve` in child processes, so that no readout can take its command down.

Start with `processes.py`. `child.py` is the program of a child process, and `usage.py` measures its memory and disk.
"""
