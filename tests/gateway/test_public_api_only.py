"""The gateway and the adapters touch no private attribute of the client. `lint-imports` checks their imports."""

import re
from pathlib import Path

import corgi

SOURCE = Path(corgi.__file__).parent
PRIVATE = re.compile(r"mq(?:\.\w+)?\.(?:_[a-z]|open_)\w*")


def test_private_attributes_are_noticed() -> None:
    assert len(PRIVATE.findall("self._mq._shell; mq.users._page(); mq.open_queue(); self._mq.topics.list()")) == 3


def test_no_private_attribute_is_used() -> None:
    files = [*SOURCE.glob("gateway/**/*.py"), *SOURCE.glob("contrib/**/*.py")]
    found = {path.relative_to(SOURCE).as_posix(): PRIVATE.findall(path.read_text(encoding="utf-8")) for path in files}
    assert {name: uses for name, uses in found.items() if uses} == {}
