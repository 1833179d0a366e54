"""`evidence signals` and `evidence backtest`. `cli.py` has the commands, and `terminal.py` formats their output."""
