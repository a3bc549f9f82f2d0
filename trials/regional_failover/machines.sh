# Shell functions that stand in for the machines. Source this in an empty folder, with Corgi on the PATH.
TRIAL=$(dirname "$(realpath "${BASH_SOURCE[0]}")")
export PYTHONPATH=$TRIAL
mkdir -p pids ledger logs
declare -A PORT=([east]=23610 [west]=23640 [restored]=23670)

address() { echo "127.0.0.1:$((${PORT[$1]:?} + ${2:-1}))"; }
EAST=$(address east) WEST=$(address west) RESTORED=$(address restored)

# spawn NAME COMMAND...
spawn() {
  [ -e pids/$1 ] && echo "$1 is running" && return 1
  "${@:2}" >> logs/$1 2>&1 &
  echo $! > pids/$1
}

# end SIGNAL NAME...
end() {
  for name in "${@:2}"; do kill -$1 $(cat pids/$name); done
  for name in "${@:2}"; do timeout 40 tail --pid $(cat pids/$name) -s 0.2 -f /dev/null && rm pids/$name; done
}

# configure CLUSTER NODES
configure() {
  id=$(python -c 'import os; print(os.urandom(16).hex())')
  for n in $(seq $2); do
    {
      printf 'node = %s\ndata = "%s"\ncluster_id = "%s"\nsuspicion_ms = 3000\n' $n $PWD/data/$1$n $id
      printf 'listen = "%s"\nkafka_listen = "%s"\n' $(address $1 $n) $(address $1 1$n)
      printf 'metrics_listen = "%s"\n' $(address $1 2$n)
      for m in $(seq $2); do
        printf '[[members]]\nnode = %s\naddress = "%s"\nkafka = "%s"\n' $m $(address $1 $m) $(address $1 1$m)
      done
    } > $1$n.toml
  done
}

# start NODE...
start() { for node in "$@"; do spawn $node corgi server --config $node.toml --bootstrap-if-empty; done; }

# load CLUSTER
load() {
  export CORGI_CLUSTER=$(address $1) KAFKA=$(address $1 11)
  spawn $1-app corgi worker shop:app
  spawn $1-celery celery -A shop:site worker --pool threads --concurrency 2
  spawn $1-consumer python -m shop consume
  spawn $1-producer python -m shop produce
  unset CORGI_CLUSTER KAFKA
}

# unload CLUSTER [SIGNAL]
unload() { end ${2:-TERM} $1-{producer,consumer,celery,app}; }
