"""The progress of a release plan: whether the traffic shows its split, and which step comes next.

`traffic` judges the counts of units, and `proposal` chooses the step.
"""
