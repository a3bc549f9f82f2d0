"""A forked child can import what another thread of its parent was importing."""

import subprocess
import sys

from waiting import PATIENCE_S

MODULE = """
import os, __main__
if os.getpid() == __main__.parent:
    __main__.importing.set()
    __main__.forked.wait()
is_complete = True
"""

PROGRAM = """
import os, signal, sys, threading
import corgi

corgi.App("shop")
parent, importing, forked = os.getpid(), threading.Event(), threading.Event()
threading.Thread(target=__import__, args=["slow"]).start()
importing.wait()
if not (child := os.fork()):
    signal.alarm(int(sys.argv[1]))
    import slow
    os._exit(0 if slow.is_complete else 1)
forked.set()
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


def test_child_repeats_an_import_that_the_fork_has_interrupted(tmp_path):
    (tmp_path / "slow.py").write_text(MODULE)
    command = [sys.executable, "-c", PROGRAM, str(int(PATIENCE_S))]
    assert subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True).stdout == "0\n"
