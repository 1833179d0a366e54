"""Generates ordinary services with a known truth, and checks the five laws that decisions follow.

`services` turns a `Service` into a flag file and events, with the `habits` that both variations share. `decisions`
plays them through the real worker, readout and rollback rules. `laws` changes a service, and compares the decisions.
`tests/readout/test_laws.py` runs the laws, and `make compare` gives the same services to an earlier version.
`tests/readout/test_questions.py` adds the `ambiguities`, and checks what second readings may do.
"""
