"""The first use of a type in two threads at once."""

import subprocess
import sys

from waiting import PATIENCE_S

# The first thread stops while msgspec resolves the nested type for the decoder, and the second one decodes meanwhile.
RACE = """
import sys, threading, msgspec
from corgi.client import codecs

class Inner(msgspec.Struct):
    number: "int_after_a_pause()"

class Outer(msgspec.Struct):
    inner: "Inner"

stopped, decoded = threading.Event(), threading.Event()

def int_after_a_pause():
    if not stopped.is_set():
        stopped.set()
        decoded.wait(0.2)
    return int

threading.Thread(target=codecs.codec_for, args=(Outer, "json")).start()
assert stopped.wait()
print(codecs.codec_for(Outer, "json").decode(b'{"inner": {"number": 7}}').inner.number)
decoded.set()
"""


def test_two_threads_create_the_first_codec_of_a_type() -> None:
    done = subprocess.run([sys.executable, "-c", RACE], capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert (done.returncode, done.stdout) == (0, "7\n"), done.stderr
