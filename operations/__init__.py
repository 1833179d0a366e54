"""The work behind the commands, such as the audit, the doctor, imports and the relay.

The subpackages are named after their commands. Start at a command's module in `cli/`, and follow its call.
"""
