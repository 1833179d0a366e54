"""One detector for each kind of rollback rule. `kinds` lists them."""
