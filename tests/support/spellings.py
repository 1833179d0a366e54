"""The ways in which services spell the name of a standard field."""

import re

from pydantic.alias_generators import to_snake

SPELLINGS = {
    "camelCase": lambda name: name,
    "snake_case": to_snake,
    "kebab-case": lambda name: to_snake(name).replace("_", "-"),
    "SCREAMING_CASE": lambda name: to_snake(name).upper(),
    "PascalCase": lambda name: name[0].upper() + name[1:],
    "Go": lambda name: re.sub("(Id|Ms)$", lambda end: end[0].upper(), name[0].upper() + name[1:]),
    "lowercase": str.lower,
}
