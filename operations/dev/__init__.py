"""The first steps on a laptop: `evidence init` and `evidence dev`.

`starter` generates a flag file and the code that publishes to it. `session` runs the pipeline's usual commands on the
embedded broker, `event_log` describes the events that arrive there, and `sample_release` plays traffic with an outage.
"""
