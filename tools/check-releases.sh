#!/bin/sh
# Run the maintainers' programs and data of every release, in the folder $2, against the environment whose bin is $1.
# Every check.py in that folder or directly below it is a check.
#
# A check picks free ports some time before its nodes listen on them, so another check could take one. Two run at
# once only if each can have a loopback interface of its own, in a network namespace.
#
# Some checks wait for a message without a timeout. After CHECK_LIMIT_S, a check and its nodes are interrupted, which
# usually prints where it waits. If it is still running after KILL_AFTER_S, they are killed.
set -u

bin=$1
checks=$2
limit_s=${CHECK_LIMIT_S:-900}
KILL_AFTER_S=10
TIMED_OUT=124
KILLED=137

if [ ! -d "$checks" ]; then
    echo "SKIPPED: the programs of earlier releases were not run, because $checks does not exist."
    echo "make long still opens data of every format version, and compares the public names (tests/stored)."
    exit 0
fi

with_loopback='
import fcntl, os, socket, struct, sys
SIOCSIFFLAGS, IFF_UP = 0x8914, 1
with socket.socket() as any_socket:
    fcntl.ioctl(any_socket, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
os.execv(sys.executable, [sys.executable, *sys.argv[1:]])
'

limited() {
    timeout --signal=INT --kill-after="$KILL_AFTER_S" "$limit_s" "$@" &
    trap 'kill -INT $!' INT TERM # timeout has its own process group, which Ctrl-C does not reach
    wait $!
}

isolated_python() {
    limited unshare --map-root-user --net "$bin/python" -c "$with_loopback" "$@"
}

shared_python() {
    limited "$bin/python" "$@"
}

# xargs calls this script again for each program. Its output is printed in one piece.
if [ $# -eq 4 ]; then
    python=$3
    program=$4
    case $program in
        old_program.py) set -- ;;
        *) set -- --corgi "$bin/corgi" ;;
    esac
    log=$(mktemp) # a pipe would stay open for as long as any process that the check leaves behind
    "$python" "$checks/$program" "$@" > "$log" 2>&1
    status=$?
    printf '%s\n%s\n' "$program" "$(cat "$log")"
    causes=$({ grep -a '^DIFF' "$log" || tail -n 1 "$log"; } | head -n 3 | cut -c 1-500 | tr '\n' ' ')
    rm "$log"
    case $status in
        0) exit 0 ;;
        "$TIMED_OUT") echo "FAILED: $program did not end within $limit_s s" >&2 ;;
        "$KILLED") echo "FAILED: $program was killed; its time limit is $limit_s s" >&2 ;;
        *) printf 'FAILED: %s\n' "$program${causes:+: $causes}" >&2 ;;
    esac
    exit 1
fi

programs=$(cd "$checks" && ls -r -- */check.py check.py surface.py old_program.py 2>/dev/null)
if [ -z "$programs" ]; then
    echo "FAILED: $checks has no checks" >&2
    exit 1
fi

if (isolated_python -c pass) 2>/dev/null; then
    python=isolated_python
    jobs=2
else
    echo "The checks run one at a time, because network namespaces are not available."
    python=shared_python
    jobs=1
fi
echo "$programs" | xargs -P "$jobs" -I PROGRAM sh "$0" "$bin" "$checks" "$python" PROGRAM || exit 1
