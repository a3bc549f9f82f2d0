# Shell functions that stand in for the machines. Source this in a folder with one virtual environment for each release.
TRIAL=$(dirname "$(realpath "${BASH_SOURCE[0]}")")
export PYTHONPATH=$TRIAL
mkdir -p pids logs

port() { python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])'; }

# configure CLUSTER NODES
configure() {
  local id=$(python3 -c 'import os; print(os.urandom(16).hex())') n m at=()
  mkdir -p $1
  for n in $(seq $2); do at[n]=127.0.0.1:$(port); done
  (IFS=,; echo "${at[*]}") > $1/address
  for n in $(seq $2); do
    {
      printf 'node = %s\ndata = "%s"\ncluster_id = "%s"\n' $n $PWD/$1/data$n $id
      printf 'listen = "%s"\nmetrics_listen = "127.0.0.1:%s"\n' ${at[n]} $(port)
      for m in $(seq $2); do printf '[[members]]\nnode = %s\naddress = "%s"\n' $m ${at[m]}; done
    } > $1/$n.toml
  done
}

# use CLUSTER [LEDGER]: select the cluster for all later commands.
use() { export CLUSTER=$1 CORGI_CLUSTER=$(cat $1/address) LEDGER=$PWD/${2:-$1}/ledger; }

# spawn NAME COMMAND...
spawn() {
  "${@:2}" >> logs/$CLUSTER-$1 2>&1 &
  echo $! > pids/$CLUSTER-$1
}

# stop NAME...
stop() {
  local name
  for name in "$@"; do kill -${SIGNAL:-TERM} $(cat pids/$CLUSTER-$name); done
  for name in "$@"; do timeout 45 tail --pid $(cat pids/$CLUSTER-$name) -s 0.2 -f /dev/null && rm pids/$CLUSTER-$name; done
}

# start RELEASE NODE...
start() { local n; for n in "${@:2}"; do spawn $n env -u CORGI_CLUSTER $1/bin/corgi server --config $CLUSTER/$n.toml --bootstrap-if-empty; done; }

# healthy RELEASE
healthy() {
  for _ in $(seq 10); do timeout 20 $1/bin/corgi status > $CLUSTER/status 2>&1 && break; sleep 1; done
  grep -Ev "^ +[0-9]+ +[0-9]+ |^group|^$" $CLUSTER/status
}

# roll RELEASE NODE
roll() { old/bin/corgi node safe-to-stop $2 --wait 1m && stop $2 && start $1 $2 && healthy old; }

# monitor PROMETHEUS: evaluate the shipped alerts.
monitor() {
  cat > $CLUSTER/prometheus.yaml <<END
global: {scrape_interval: 5s, evaluation_interval: 5s}
rule_files: [$TRIAL/../../deploy/monitoring/alerts.yaml]
scrape_configs:
  - job_name: corgi
    static_configs: [{targets: [$(sed -n 's/metrics_listen = //p' $CLUSTER/*.toml | paste -sd,)]}]
END
  echo 127.0.0.1:$(port) > $CLUSTER/prometheus
  spawn prometheus $1 --config.file $CLUSTER/prometheus.yaml --storage.tsdb.path $CLUSTER/series --web.listen-address $(cat $CLUSTER/prometheus)
}

# alerts: list the alerts of the last hour, with the seconds that each was pending or firing.
alerts() {
  curl -s $(cat $CLUSTER/prometheus)/api/v1/query --data-urlencode 'query=5 * count_over_time(ALERTS[1h])' | python3 -c '
import json, sys
for alert in json.load(sys.stdin)["data"]["result"]:
    print(alert["value"][1], *alert["metric"].values())'
}
