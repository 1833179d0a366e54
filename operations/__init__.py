"""Tools for operators: the audit, the doctor, dead letters, status and the demo."""
