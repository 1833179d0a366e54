"""A readout's units, metrics and calls as tables: for `evidence export results` and for the Python API."""
