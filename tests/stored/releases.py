"""The records of the releases: ``VERSION.tar.xz`` has the stored data, and ``VERSION.json`` the public names."""

import json
from pathlib import Path

FOLDER = Path(__file__).parent


def number(version):
    return tuple(map(int, version.split(".")))


def archive_path(version):
    return FOLDER / f"{version}.tar.xz"


def names_path(version):
    return FOLDER / f"{version}.json"


def recorded_names(version):
    """Return all names of a release. Each file has only the names that are new or changed, or null if removed."""
    names = {}
    for release in RELEASES:
        if number(release) <= number(version):
            names |= json.loads(names_path(release).read_text(encoding="utf-8"))
    return {name: parts for name, parts in names.items() if parts is not None}


RELEASES = sorted((path.stem for path in FOLDER.glob("*.json")), key=number)
