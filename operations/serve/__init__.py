"""The server of `evidence serve`. `readout.web` renders its pages."""
