"""Compare the ledgers in the current folder. Negative numbers are delayed jobs, which have no order."""

import itertools
import json
import time
from collections import Counter
from pathlib import Path

for client in ("kafka", "http", "job"):
    rows = [
        json.loads(line)
        for side in ("send", "read")
        for line in Path(f"{client}_{side}.ledger").read_text().splitlines()
    ]
    sent = {value: at for at, what, value in rows if what == "sent"}
    read = Counter(value for _, what, value in rows if what == "read")
    missing = [
        number for number, at in sent.items() if number not in read and at < time.time() - (55 if number < 0 else 5)
    ]
    by_key = [[number for number in read if number > 0 and number % 5 == key] for key in range(5)]
    reordered = sum(a > b for numbers in by_key for a, b in itertools.pairwise(numbers))
    times = [at for at, what, value in rows if what == "read" and value > 0] + [time.time()]
    pauses = [(time.strftime("%X", time.localtime(a)), round(b - a)) for a, b in itertools.pairwise(times) if b - a > 3]
    repeated = read.total() - len(read)
    print(f"{client}: {len(sent)} sent, {len(missing)} missing, {repeated} repeated, {reordered} reordered")
    print("  pauses:", pauses)
    for text, count in Counter(value[:260] for _, what, value in rows if what == "error").most_common(3):
        print(f"  {count} x {text}")
