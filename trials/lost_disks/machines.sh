# Shell functions that stand in for the machines. Source this in a folder with the environments `old` and `new`.
# Machine N has the address 127.0.0.N, and the folders mN/etc and mN/data.
TRIAL=$(dirname "$(realpath "${BASH_SOURCE[0]}")")
mkdir -p pids logs

port() { python3 -c 'import socket; s = socket.socket(); s.bind(("", 0)); print(s.getsockname()[1])'; }
[ -f ports ] || for name in PORT KAFKA METRICS HTTP PROMETHEUS; do echo export $name=$(port); done > ports
source ports
export PYTHONPATH=$TRIAL FOLDER=${FOLDER:-corgi-cluster}
export CORGI_PROFILE=$PWD/$FOLDER/admin

# init RELEASE
init() {
  $1/bin/corgi cluster init --dir $FOLDER --kafka-port $KAFKA --metrics-port $METRICS --nodes 127.0.0.1:$PORT,127.0.0.2:$PORT,127.0.0.3:$PORT
  for n in 1 2 3; do
    mkdir -p m$n/etc && cp $FOLDER/127.0.0.$n/* m$n/etc
    sed -i "s|^data = .*|data = \"$PWD/m$n/data\"|" m$n/etc/corgi.toml
  done
}

# spawn NAME COMMAND...
spawn() {
  "${@:2}" >> logs/$1 2>&1 &
  echo $! > pids/$1
}

# stop NAME...
stop() {
  local name
  for name in "$@"; do kill -${SIGNAL:-TERM} $(cat pids/$name); done
  for name in "$@"; do timeout 45 tail --pid $(cat pids/$name) -s 0.2 -f /dev/null && rm pids/$name; done
}

# start RELEASE MACHINE...: run the command line of each machine's unit.
start() {
  local n
  for n in "${@:2}"; do
    spawn m$n env -u CORGI_PROFILE $1/bin/corgi $(sed -n "s|^ExecStart=[^ ]* ||p" m$n/etc/corgi.service | sed "s|/etc/corgi|$PWD/m$n/etc|")
  done
}

# healthy RELEASE
healthy() {
  for _ in $(seq 10); do timeout 20 $1/bin/corgi status > status 2>&1 && break; sleep 1; done
  grep -Ev "^ +[0-9]+ +[0-9]+ |^group|^$" status
}

# roll NODE
roll() { old/bin/corgi node safe-to-stop $1 --wait 1m && stop m$1 && start new $1 && healthy old; }

# gateway RELEASE
gateway() {
  spawn gateway env -u CORGI_PROFILE $1/bin/corgi gateway --cluster 127.0.0.1:$PORT,127.0.0.2:$PORT,127.0.0.3:$PORT \
    --tls-ca $FOLDER/gateway/ca.crt --listen 127.0.0.1:$HTTP --https-cert $FOLDER/gateway/https.crt \
    --https-key $FOLDER/gateway/https.key --gateway-keys corgi-cluster/gateway.keys
}

# as_shop NAME COMMAND...
as_shop() { spawn $1 env CORGI_PROFILE=$PWD/$FOLDER/client-shop "${@:2}"; }

# monitor PROMETHEUS: evaluate the shipped alerts.
monitor() {
  cat > prometheus.yaml <<END
global: {scrape_interval: 5s, evaluation_interval: 5s}
rule_files: [$TRIAL/../../deploy/monitoring/alerts.yaml]
scrape_configs:
  - job_name: corgi
    scheme: https
    tls_config: {ca_file: $FOLDER/admin/ca.crt}
    authorization: {credentials_file: prometheus.token}
    static_configs: [{targets: [127.0.0.1:$METRICS, 127.0.0.2:$METRICS, 127.0.0.3:$METRICS]}]
END
  spawn prometheus $1 --config.file prometheus.yaml --web.listen-address 127.0.0.1:$PROMETHEUS
}

# query EXPRESSION
query() {
  curl -s 127.0.0.1:$PROMETHEUS/api/v1/query --data-urlencode "query=$1" | python3 -c '
import json, sys
for row in json.load(sys.stdin)["data"]["result"]:
    print(row["value"][1], *row["metric"].values())'
}

# alerts PERIOD: list the seconds that each alert was pending or firing.
alerts() { query "5 * sum by (alertname, alertstate, topic) (count_over_time(ALERTS[$1]))"; }
