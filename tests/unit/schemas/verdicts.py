"""Schemas and values whose results are stored in verdicts.jsonl.

Replicas and later replays of a log must reach the same verdict, in the same words and steps. If a new version of the
validator changes a stored line, it needs a new cluster version. ``python -m tests.unit.schemas.verdicts SCHEMA VALUE...``
appends lines; existing ones are never rewritten.
"""

import json
import sys
from pathlib import Path

from raftkv.errors import CommandError
from raftkv.fast import HashValue
from raftkv.schemas.dialects import Dialect
from raftkv.schemas.validator import SchemaValidator

FILE = Path(__file__).with_suffix(".jsonl")


def results(schema, values, dialect):
    """Return the error for a schema, or a reason and steps per value. A dict stands for a hash, text for a string."""
    try:
        validator = SchemaValidator(schema.encode(), Dialect[dialect])
    except CommandError as error:
        return str(error)
    stored = [
        value.encode()
        if isinstance(value, str)
        else HashValue((name.encode(), raw.encode()) for name, raw in value.items())
        for value in values
    ]
    return [list(validator(value)) for value in stored]


def append(schema, values):
    line = {"dialect": "V10", "schema": schema, "values": values, "results": results(schema, values, "V10")}
    with FILE.open("a") as file:
        print(json.dumps(line), file=file)


if __name__ == "__main__":
    append(sys.argv[1], sys.argv[2:])
