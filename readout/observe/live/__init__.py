"""The live sections of a readout. They are informational, because verdicts wait for metric windows.

`readout.live_result` defines the results. `values` reads the provisional values, `last_hour` the requests that
`activity` summarises, and `protection` what the responder has done and would do. `readout.show.live_words` has their
sentences.
"""
