"""Formatting of counts, durations and sizes in messages for users."""


def plural(number: int, noun: str) -> str:
    """Format a count: "1 message", "2 messages"."""
    return f"{number} {noun}{'' if number == 1 else 's'}"


def format_duration(seconds: float) -> str:
    """Format a duration: "12 s", "5 min", "3 h", "9 d"."""
    for size, unit in ((86_400, "d"), (3_600, "h"), (60, "min")):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s"


def format_bytes(size: int | None) -> str:
    """Format a size: "512 B", "64 MiB", or "-" if it is unknown."""
    if size is None:
        return "-"
    for unit, name in ((2**30, "GiB"), (2**20, "MiB"), (2**10, "KiB")):
        if size >= 2 * unit:
            return f"{size / unit:.0f} {name}"
    return f"{size} B"


def printable(text: str) -> str:
    """Escape control characters in untrusted text, so that it cannot rewrite the terminal."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() or c == "\n" else _escaped(c) for c in text)


def _escaped(character: str) -> str:
    return f"\\x{ord(character):02x}" if character <= "\xff" else character.encode("unicode_escape").decode()
