# Shell functions that stand in for the machines. Source this in a folder with the environments `old` and `new`.

# init RELEASE CLUSTER PORT: create the files of three nodes, on the ports after PORT.
init() {
  $1/bin/corgi cluster init --dir $2 --kafka-port 0 --metrics-port 0 \
    --nodes 127.0.0.1:$(($3 + 1)),127.0.0.2:$(($3 + 2)),127.0.0.3:$(($3 + 3))
  configure $2
}

configure() {
  for n in 1 2 3; do
    sed -i "s|^data = .*|data = \"$PWD/$1/data$n\"\nsuspicion_ms = 3000|" $1/127.0.0.$n/corgi.toml
  done
}

# start RELEASE CLUSTER NODE
start() {
  $1/bin/corgi server --config $2/127.0.0.$3/corgi.toml --bootstrap-if-empty >> $2/$3.log 2>&1 &
  echo $! > $2/$3.pid
}

# stop CLUSTER NODE [SIGNAL]
stop() {
  kill -${3:-TERM} $(cat $1/$2.pid)
  timeout 30 tail --pid $(cat $1/$2.pid) -s 0.2 -f /dev/null
  rm $1/$2.pid
}

# healthy CLUSTER
healthy() {
  for _ in $(seq 15); do
    new/bin/corgi status --profile ./$1/admin > $1/status 2>&1 && break
    sleep 1
  done
  cat $1/status
}

# roll RELEASE CLUSTER NODE
roll() {
  new/bin/corgi node safe-to-stop $3 --wait 1m --profile ./$2/admin && stop $2 $3 && start $1 $2 $3 && healthy $2
}
