#!/bin/sh
# Run a command that downloads $1 until it succeeds: sh tools/retry.sh "the clients" make clients
# The command must be able to continue after an attempt that failed or reached its time limit.
set -u

ATTEMPTS=3
ATTEMPT_LIMIT_S=900
pause_s=${RETRY_PAUSE_S:-30}
subject=$1
shift

for attempt in $(seq "$ATTEMPTS"); do
    [ "$attempt" -eq 1 ] || sleep "$pause_s"
    timeout --kill-after=10 "$ATTEMPT_LIMIT_S" "$@" && exit 0
    echo "Attempt $attempt of $ATTEMPTS to install $subject ended with status $?." >&2
done
echo "FAILED: could not install $subject with: $*" >&2
exit 1
