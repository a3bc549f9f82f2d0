"""The format of the results file: the newest run against Kafka, with every round and warm-up. It does no I/O."""

import json
import re
from collections.abc import Mapping
from typing import Any

Run = Mapping[str, Any]


def dumps(run: Run) -> str:
    """Return JSON that has each list of numbers on one line."""
    text = json.dumps(run, indent=1, ensure_ascii=False)
    return re.sub(r"\[[-+\d\s.,enul]+\]", lambda numbers: json.dumps(json.loads(numbers[0])), text) + "\n"
