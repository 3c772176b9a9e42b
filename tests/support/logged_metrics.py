"""Reads the rows of a file of metrics."""

import csv
import json


def rows_of(path):
    """The rows of a file, with numbers in place of text."""
    text = path.read_text("utf-8-sig")
    if path.suffix == ".jsonl":
        return [json.loads(line) for line in text.splitlines() if line]
    rows = csv.DictReader(text.splitlines())
    return [{k: float(v) for k, v in row.items() if v} for row in rows]
