"""The four things that an experiment must prove before a candidate is expanded.

Start with `proof`; then `traffic_split`, `model_calls`, `data_quality` and `safety` have one proof each. A proof is
*shown* if it has no objection. An objection either *breaks* the proof, which pauses the rollout, or leaves it *not
shown*, which continues the test. A proof that had nothing to compare is not shown either.
"""
