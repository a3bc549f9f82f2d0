#!/bin/sh
# Run the maintainers' programs and data of every release, in the folder $2, against the environment whose bin is $1.
set -u

bin=$1
checks=$2
failed=0

if [ ! -d "$checks" ]; then
    echo "SKIPPED: the programs of earlier releases were not run, because $checks does not exist."
    echo "make test still opens data of every format version, and compares the public names (tests/stored)."
    exit 0
fi

check() {
    program=$1
    shift
    echo "$program"
    "$bin/python" "$checks/$program" "$@" || {
        echo "FAILED: $program" >&2
        failed=1
    }
}

check old_program.py
for program in check.py surface.py 4f92b05/check.py f55f736c/check.py 7e9e8d43/check.py; do
    check "$program" --corgi "$bin/corgi"
done
exit "$failed"
