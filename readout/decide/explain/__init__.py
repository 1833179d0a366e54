"""Explains a result in sentences. Release plans store these sentences, and the terminal and the pages show them.

Start with `explanation`, which has the headline and the summary of a readout.
"""
