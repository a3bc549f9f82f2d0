#!/bin/sh
# Create the virtual environment $1 from the hash-pinned requirements, or bring it up to date; then touch $2 in it.
# The name of $2 is .ready- plus a hash of this folder: an environment holds absolute paths, so in a copied or moved
# folder it would run the code of the old one.
# The interpreter is $PYTHON when set, else the first of the usual names that is recent enough.
set -eu

venv=$1
ready=$2
recent='import sys; sys.exit(sys.version_info < (3, 15))'

fail() {
    printf 'error: %s\n' "$1" >&2
    shift
    for hint in "$@"; do printf 'hint: %s\n' "$hint" >&2; done
    exit 1
}

choose_python() {
    if [ -n "${PYTHON:-}" ]; then
        command -v "$PYTHON" >/dev/null 2>&1 || fail "PYTHON=$PYTHON is not a command"
        "$PYTHON" -c 'pass' || fail "PYTHON=$PYTHON does not run"
        "$PYTHON" -c "$recent" ||
            fail "PYTHON=$PYTHON is $("$PYTHON" --version 2>&1); Corgi needs Python 3.15 or newer"
        printf '%s\n' "$PYTHON"
        return
    fi
    for candidate in python3.15 python3; do
        if "$candidate" -c "$recent" >/dev/null 2>&1; then
            printf '%s\n' "$candidate"
            return
        fi
    done
    if command -v python3 >/dev/null 2>&1; then
        fail "Corgi needs Python 3.15 or newer; python3 is $(python3 --version 2>&1)" \
            'install a newer one, or name it: make PYTHON=/path/to/python3.15'
    fi
    fail 'Corgi needs Python 3.15 or newer, and none was found' \
        'sh tools/find-python.sh 3.15 installs one with micromamba, and prints its path'
}

create() {
    python=$(choose_python)
    if ! "$python" -c 'import ensurepip, venv' >/dev/null 2>&1; then
        minor=$("$python" -c 'import sys; print("%d.%d" % sys.version_info[:2])')
        fail "$python cannot create virtual environments: its venv package is not installed" \
            "on Debian: apt-get install python$minor-venv (or python3-venv)"
    fi
    printf 'Creating %s with %s\n' "$venv" "$("$python" --version)"
    "$python" -m venv --clear "$venv"
}

usable() {
    for mark in "$venv"/.ready-*; do
        [ ! -e "$mark" ] || [ "$mark" = "$venv/$ready" ] || return 1
    done
    "$venv/bin/python" -m pip --version >/dev/null 2>&1
}

pip() {
    "$venv/bin/python" -m pip --disable-pip-version-check --quiet "$@"
}

# The pins are complete. Resolving them again fails with older pips as soon as an index has a newer version of a
# package that another one names with an extra; so nothing is resolved, and `pip check` reports anything missing.
# No precompilation: most modules are never imported, and Python caches the others on first use.
install_pins() {
    pip install --no-compile --require-hashes --no-deps "$@"
}

# Print every second pin with its hashes. $1 is 0 or 1.
half_of_pins() {
    awk -v half="$1" '/^[A-Za-z0-9]/ { pins++ } pins % 2 == half' requirements-dev.txt
}

# pip uses one processor, so two of them fill a new environment. The second writes to a staging folder, because each
# reads the packages that are already installed.
install_in_parallel() {
    prefix=$(cd "$venv" && pwd -P)
    staging=$prefix/staging
    mkdir "$staging"
    half_of_pins 0 > "$staging/first.txt"
    half_of_pins 1 > "$staging/second.txt"
    install_pins --root "$staging" --ignore-installed --no-warn-script-location -r "$staging/second.txt" &
    second=$!
    status=0
    install_pins -r "$staging/first.txt" || status=$?
    wait "$second" || status=$?
    [ "$status" -ne 0 ] || cp -Rlf "$staging$prefix/." "$prefix" || status=$?
    rm -rf "$staging"
    return "$status"
}

if usable; then
    printf 'Updating the pinned requirements\n'
    install_pins -r requirements-dev.txt
else
    create
    printf 'Installing the pinned requirements\n'
    install_in_parallel
fi
# Parallel test workers would each compile the source. A syntax error is left for them to report.
"$venv/bin/python" -m compileall -qq -j 0 src &
pip install --no-deps --no-build-isolation -e .
pip check
wait
touch "$venv/$ready"
