# Restore a backup that was taken under load, and measure how long a new Celery task waits for a new worker.
. "$(dirname "$0")/machines.sh"
configure restored 1
corgi backup restore ./nightly --config restored1.toml --replace
start restored1
sleep 4
corgi backup resume --cluster $RESTORED
corgi group list --cluster $RESTORED | cut -c 1-40
export CORGI_CLUSTER=$RESTORED
mkdir -p after-restore/ledger
spawn restored-celery env -C after-restore celery -A shop:site worker --pool threads
SECONDS=0
python -c 'import shop; shop.mail.delay("probe").get(90)' && echo "the task took $SECONDS s"
end TERM restored-celery restored1
