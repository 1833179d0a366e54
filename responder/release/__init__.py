"""Keeps what users get within what was approved, and takes the steps of release plans.

Git holds the plan, the lake the steps, and the flag service the split. Commands record approvals at the `desk`. In the
responder, the `conductor` visits each flag in turn: `witnesses` reads its `situation`, the pure `decision` and
`problems` say what to do, and `notices` words that. A rollback carries out each stop: see `stops`.
"""
