"""The readout: compares the variations of a flag, and proposes the next step of its release.

    lake --observe--> `observed` --decide--> `result` --show--> terminal and pages

Each arrow is a subpackage. The modules of this folder are the types that pass between them, and the thresholds,
statistics and formats that they share.
"""
