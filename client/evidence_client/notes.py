"""Stores values about the objects of other packages, without changing those objects or keeping them alive."""

import weakref


class ObjectNotes[Value]:
    """A mapping by identity. `WeakKeyDictionary` needs hashable keys, which responses are not."""

    def __init__(self) -> None:
        self._notes: dict[int, Value] = {}

    def get(self, subject: object) -> Value | None:
        return self._notes.get(id(subject))

    def put(self, subject: object, note: Value) -> None:
        if id(subject) not in self._notes:
            weakref.finalize(subject, self._notes.pop, id(subject), None)
        self._notes[id(subject)] = note
