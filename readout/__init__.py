"""The readout: compares the variations of a flag, and proposes the next step of its release.

Start with `readout.readout`. `lake` reduces the lake to the small statistics of `observed`. From there, pure code
judges each metric (`verdicts`), checks the evidence (`proofs`) and chooses the step (`decision`). `terminal` and `web`
show the `result`.
"""
