"""Simulates whole releases whose truth is known, with an owner who follows the real readout every day.

`scenario` draws what is true, `calls` the traffic, and `plan` the margins. `services` turns calls into events, `worker`
writes them to a lake, and `owner` acts on the readout. `release` runs the days, and `figures` counts the errors,
beside those of `t_tests`.
"""
