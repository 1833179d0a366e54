"""Notices that a deploy has changed the meaning of valid events. Such events cause no dead letter.

| module | notices that |
|---|---|
| `lost_fields` | a field or an attribute goes |
| `replaced_events` | an event goes silent, and a new name takes its place |
| `scales` | a number changes its scale, or a latency is impossible |

`watch` says what a flag file reads, `sample` keeps a few of those events, and `search` runs the tests on that sample.
All of these are pure. Workers turn the changes into `warnings`; readouts and backtests use `reading`. They all take
their past from the lake's events, so a restart loses nothing, and a correction ends a change.

A change is a guess. It never moves a figure and never rolls back: it warns, and withholds a good verdict.
"""
