"""The story of an incident: when its variation had requests, and who is known to have acted.

`traffic` reads the requests from the lake, `spans` divides them at their pauses, and `story` adds the recorded actions.
Nothing is stored, so a story needs no responder, and no restart changes it. It never causes a rollback or an alarm.
"""
