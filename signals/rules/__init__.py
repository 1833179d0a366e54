"""One detector for each kind of rollback rule. Start at `detector.py`; `kinds.py` lists the subclasses."""
