"""`evidence unit`: what became of the records of one unit, and whether it counts in the readout.

Start with `path.UnitLookup`, which finds the unit's records. `under_flag` explains them for one flag.
"""
