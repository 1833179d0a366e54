"""Gives the checkout and an earlier commit the same inputs, and lists the results that differ.

`installation` prepares a commit, and `session` runs its commands. The inputs are `releases`, a flag's `history`, and
the examples of the `manual`. `differences` compares the results, and `report` prints them.
"""
