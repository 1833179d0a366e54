"""Takes the steps of release plans. Git holds the plan, the lake the steps, and the flag service the current split.

Commands record approvals, in `approvals`. In the responder, `conductor` does what the pure `decision` says, and sends
the `notices`. Rollbacks never wait for it: they stay with the responder's own loop, which uses `rollbacks`.
"""
