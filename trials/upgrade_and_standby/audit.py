"""Totals of a ledger: lost, repeated and reordered messages, wrong results, and errors. Usage: audit.py LEDGER."""

import json
import sys
import time
from collections import Counter
from pathlib import Path

entries = [json.loads(line) for line in Path(sys.argv[1]).read_text().splitlines()]
sent = {name: at for at, what, name, _ in entries if what == "sent"}
handled = Counter(name for _, what, name, _ in entries if what == "handled")
now = entries[-1][0]
print("sent", Counter(name.split("-")[0] for name in sent))
print("handled", Counter(name.split("-")[0] for name in handled))
print("not handled within a minute", [name for name, at in sent.items() if name not in handled and now - at > 60])
print("repeated", [name for name, count in handled.items() if count > (2 if name.startswith("poison") else 1)])
print("wrong results", [name for _, what, name, value in entries if what == "result" and value != name])
events = [int(name.split("-")[1]) for name in handled if name.startswith("event")]
keys = [[number for number in events if number % 5 == key] for key in range(5)]
print("reordered keys", sum(numbers != sorted(numbers) for numbers in keys))
errors = {(name, error[:200]): at for at, what, name, error in entries if what == "error"}
for (name, error), at in errors.items():
    print(time.strftime("%T", time.localtime(at)), name, error)
