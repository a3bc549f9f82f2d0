# Five situations, a forced promotion and a restore. It starts with a primary `east` and a following standby `west`.
. "$(dirname "$0")/machines.sh"
run() { echo "\$ $*"; timeout 90 "$@" 2>&1 | tail -n 12 | cut -c 1-330; echo "[exit ${PIPESTATUS[0]}]"; }
east() { run corgi "$@" --cluster $EAST; }
west() { run corgi "$@" --cluster $WEST; }

echo "1. A topic gets messages before the mirror has found it. 2. A partition is empty, but has a committed offset."
for topic in late emptied again; do east topic create $topic --partitions 1; seq 3 | east pub $topic; done
east sub emptied --group reader --start earliest --count 3
east topic trim emptied --before latest
echo "3. A topic is deleted and created again."
east topic delete again
east topic create again --partitions 1
echo new | east pub again
echo "4. A prune runs beside a backup."
east backup ./nightly
files=$(find nightly -type f | wc -l)
spawn backup corgi backup ./nightly --full --cluster $EAST
for _ in $(seq 2000); do [ "$(find nightly -type f | wc -l)" -gt $files ] && break; sleep 0.005; done
kill -STOP $(cat pids/backup)
run corgi backup prune ./nightly --keep 1
kill -CONT $(cat pids/backup)
wait $(cat pids/backup) && rm pids/backup
run corgi backup verify ./nightly
echo "5. A prune was interrupted after it had deleted a manifest."
east backup ./nightly --full
rm "$(find nightly -name '2*.json' | sort | head -n 1)"
run corgi backup prune ./nightly --keep 1
west mirror status

echo "The region is lost."
end KILL east1 east2 east3
unload east KILL
west mirror promote
west mirror promote --force
load west
west sub late --start earliest --until-end
west sub again --start earliest --until-end
west group describe reader
sleep 20
end TERM west-producer
sleep 15
CORGI_CLUSTER=$WEST python -m shop audit
end TERM west-{consumer,celery,app}

echo "The former primary returns."
start east1 east2 east3
sleep 15
west mirror compare
east status
