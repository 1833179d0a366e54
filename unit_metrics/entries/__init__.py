"""Computes each unit's entry, with the requests and metrics in its metric windows.

Start with `entry_tasks`. A task converts the events of one slice of the units (`call_rows`, `reading_rows`), and
`computing` makes entries of them. The resulting rows (`entries`) stay with the task.
"""
