"""Strings that stand for personal data, and finding them again."""

import re


def mark(field):
    """Return a marker of letters only, which survives in the name of a group of errors."""
    return f"zq{field}qz"


def markers_in(*contents):
    """Return the fields whose markers occur in some bytes."""
    return {x.decode() for each in contents for x in re.findall(rb"zq([a-z]+?)qz", each)}


def markers_in_files(directory):
    found = set()
    for path in directory.rglob("*"):
        try:
            found |= markers_in(path.read_bytes())
        except IsADirectoryError, FileNotFoundError:  # A running node removes files.
            continue
    return found
