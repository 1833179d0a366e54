"""The four things that an experiment must prove before a candidate is expanded, one module each.

A proof is shown if nothing objects to it. An objection either breaks it, which pauses the rollout, or leaves it not
shown yet, which continues the test.
"""
