"""`evidence demo` and `evidence traffic`: synthetic traffic, and a run of the whole pipeline on it.

Start with `run_demo` in `demo.py`.
"""
