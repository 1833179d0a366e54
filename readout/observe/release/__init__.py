"""The course of a release: its plan, gate results, rollback signals and timeline."""
