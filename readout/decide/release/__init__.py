"""The progress of a release plan: whether the traffic shows its split, and which step comes next.

`observing` counts units in the lake. `traffic` and `proposal` are pure, and `words` has the texts.
"""
