"""Turns observed statistics into verdicts and a next step. All of it is pure: no lake, no database, no clock.

Start with `readout.decide.readout`. It judges each metric (`verdicts`), checks the evidence (`proofs`), and chooses the
next step (`decision`).
"""
