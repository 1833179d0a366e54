"""What a command that repeats a readout keeps for its next round, so that the cost follows the new data.

`store` has the files, in the directory of `store_directory`. `stored_rows` keeps converted rows there, and
`changed_units` the entries.
"""
