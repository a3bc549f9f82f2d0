# Shell functions that stand in for the machines. Source this in a folder with the environments `v8` and `v9`.
# Machine N has the address 127.0.0.N, and the folders mN/etc and mN/data.

TRIAL=$(dirname "${BASH_SOURCE[0]}")
PORT=27451 KAFKA=29093 METRICS=29451 HTTP=27481 PROMETHEUS=29091
export CORGI_PROFILE=$PWD/corgi-cluster/admin

# init RELEASE FOLDER MACHINE MACHINE MACHINE
init() {
  $1/bin/corgi cluster init --dir $2 --kafka-port $KAFKA --metrics-port $METRICS --nodes 127.0.0.$3:$PORT,127.0.0.$4:$PORT,127.0.0.$5:$PORT
}

# configure FOLDER MACHINE
configure() {
  mkdir -p m$2/etc
  cp $1/127.0.0.$2/* m$2/etc
  sed -i "s|^data = .*|data = \"$PWD/m$2/data\"|" m$2/etc/corgi.toml
}

# spawn NAME COMMAND...
spawn() {
  "${@:2}" >> $1.log 2>&1 &
  echo $! > $1.pid
}

# stop NAME [SIGNAL]
stop() {
  kill -${2:-TERM} $(cat $1.pid)
  timeout 30 tail --pid $(cat $1.pid) -s 0.2 -f /dev/null || kill -KILL $(cat $1.pid)
  rm $1.pid
}

# start RELEASE MACHINE: run the command line of the machine's unit.
start() {
  spawn m$2 $1/bin/corgi $(sed -n "s|^ExecStart=[^ ]* ||p" m$2/etc/corgi.service | sed "s|/etc/corgi|$PWD/m$2/etc|")
}

# healthy RELEASE
healthy() {
  for _ in $(seq 15); do
    $1/bin/corgi status > status.txt 2>&1 && break
    sleep 1
  done
  cat status.txt
}

# roll RELEASE NODE
roll() {
  v8/bin/corgi node safe-to-stop $2 --wait 1m && stop m$2 && start $1 $2 && healthy v8 | grep -v '^ *[0-9]* *[0-9] .*,'
}

# gateway RELEASE FOLDER
gateway() {
  spawn gateway env -u CORGI_PROFILE $1/bin/corgi gateway --cluster 127.0.0.1:$PORT,127.0.0.2:$PORT,127.0.0.3:$PORT \
    --tls-ca $2/gateway/ca.crt --listen 127.0.0.1:$HTTP --https-cert $2/gateway/https.crt --https-key $2/gateway/https.key \
    --gateway-keys corgi-cluster/gateway.keys
}

# load FOLDER
load() {
  for part in kafka_send kafka_read http_send http_read job_send job_read; do
    spawn $part v8/bin/python $TRIAL/load.py $part $1 127.0.0.1:$KAFKA,127.0.0.2:$KAFKA https://127.0.0.1:$HTTP
  done
}

# monitor PROGRAM RULES FOLDER
monitor() {
  cat > prometheus.yaml <<END
global: {scrape_interval: 5s, evaluation_interval: 5s}
rule_files: [$2]
scrape_configs:
  - job_name: corgi
    scheme: https
    tls_config: {ca_file: $3/admin/ca.crt}
    authorization: {credentials_file: prometheus.token}
    static_configs:
      - targets: [127.0.0.1:$METRICS, 127.0.0.2:$METRICS, 127.0.0.3:$METRICS]
END
  spawn prometheus $1 --config.file prometheus.yaml --web.listen-address 127.0.0.1:$PROMETHEUS
}

alerts() {
  curl -s 127.0.0.1:$PROMETHEUS/api/v1/alerts | v8/bin/python -c '
import json, sys
for alert in json.load(sys.stdin)["data"]["alerts"]:
    print(alert["state"], *alert["labels"].values())'
}

# rotate FOLDER RESTART MACHINE...: rotate the CA, then restart the nodes. Unless RESTART is "yes", the Kafka clients stall.
rotate() {
  for step in add-ca renew drop-ca; do
    v9/bin/corgi cluster tls $step --ca $1
    for n in "${@:3}"; do cp $1/127.0.0.$n/{ca.crt,node.*} m$n/etc; done
    sleep 3
    v9/bin/corgi cluster tls --ca $1 || return
    if [ $step = add-ca ] && [ $2 = yes ]; then
      for part in kafka_send kafka_read; do
        stop $part
        spawn $part v8/bin/python $TRIAL/load.py $part $1 127.0.0.1:$KAFKA -
      done
    fi
  done
  for n in "${@:3}"; do stop m$n && start v9 $n && healthy v9; done
}
