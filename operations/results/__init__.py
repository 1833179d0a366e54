"""A readout's units, metrics and calls as tables. Start with `api.py` for Python, or `export.py` for the command."""
