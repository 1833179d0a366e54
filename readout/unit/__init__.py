"""`evidence unit`: what became of the records of one unit, and whether it counts in the readout."""
