#!/usr/bin/env bash
# Runs a cluster on this machine, on loopback only, or on other machines over ssh.
#
#   deploy/cluster.sh up [--nodes 5] [--replicas 3] [--dir D] [--base-port P] [--etcd-port P|off]
#   deploy/cluster.sh status | down | wipe | roll     [--dir D]
#   deploy/cluster.sh kill N | stop N | start N       [--dir D]
#   deploy/cluster.sh up --hosts h1,h2,h3 | --file F  [--dir D] [--package P] [--dry-run] [--help]
#   deploy/cluster.sh remove HOST | replace HOST      [--dir D]
#   deploy/cluster.sh fetch [--hosts h1]              [--dir D]
#
# With --hosts or --file, and from then on for that --dir, `meridian deploy` does the work: see docs/operate/hosts.md. The rest
# of this text is about a cluster on this machine.
#
# N is the id that the cluster gave the node: `kill 2` kills the node that `meridian node list` shows as n2.
# The script keeps its state under --dir (default: ./meridian-cluster): the settings, and for each node a folder with its data,
# log and pid. Every command may be repeated. The script signals only processes that it has started itself.
# `roll` drains and restarts one node after the other. It waits until each node is ready, so clients notice nothing. With
# another program in $MERIDIAN_BIN, this is an upgrade, or the way back. If it was interrupted, run it again.
# After `meridian node decommission`, `up` and `roll` stop the process of the removed node and go on without it. `up --nodes`
# with a higher number adds new nodes.
# With --etcd-port, the first node speaks etcd's API at that port, and the others at the next ones. Running nodes need a `roll`.
# The binary is $MERIDIAN_BIN, else target/release/meridian, which is built if it is missing.
set -euo pipefail

readonly HEALTHY_S_MAX=60 # longest wait without progress for a cluster to become healthy
readonly STOP_S_MAX=20    # longest wait for a node to stop
readonly READY_S_MAX=120  # longest wait without progress for a restarted node to become ready
readonly HTTP_OFFSET=100  # the HTTP port minus the gRPC port; the default of the binary, too
readonly NODES_MAX=1000
readonly ADDRESSES_MAX=7  # most addresses in --join and --endpoints; one that answers is enough
readonly IN_TURN_MAX=20   # this many nodes join one after the other, and further ones as many at a time

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
BIN=${MERIDIAN_BIN:-$ROOT/target/release/meridian}
DIR=$PWD/meridian-cluster
NODES='' REPLICAS='' BASE_PORT='' ETCD_PORT='' SAVED_ETCD_PORT=''

say() { printf '%s\n' "$*" >&2; }
die() { say "error: $*"; exit 1; }
usage() { sed -n '4,9s/^#  *//p' "${BASH_SOURCE[0]}" >&2; exit 2; }

is_number() { case $1 in '' | *[!0-9]*) return 1 ;; esac; }

# In this script, a place is a number from 1 to NODES. It determines the folder and the ports of a node. The id of a node comes
# from the cluster, which counts nodes in the order in which they join. `up` lets the first nodes join in the order of their places,
# so place and id usually agree. They differ beyond IN_TURN_MAX, in clusters that older versions of this script formed, and for a
# node that joined again after its data was deleted. After the gRPC ports of each hundred nodes come their HTTP ports.
node_dir() { printf '%s/n%s' "$DIR" "$1"; }
port_of() { printf '%s' $((BASE_PORT + $1 - 1 + ($1 - 1) / HTTP_OFFSET * HTTP_OFFSET)); }
etcd_port_of() { [ -z "$ETCD_PORT" ] || printf '%s' $((ETCD_PORT + $1 - 1)); }
address_of() { printf '127.0.0.1:%s' "$(port_of "$1")"; }

# The addresses of the first members, separated by commas. With an argument: without the member at this place.
addresses() {
  local except=${1:-0} i list='' count=0
  for ((i = 1; i <= NODES && count < ADDRESSES_MAX; i++)); do
    if [ "$i" = "$except" ] || is_removed "$i"; then continue; fi
    list+=${list:+,}$(address_of "$i")
    count=$((count + 1))
  done
  printf '%s' "$list"
}

# The id of the node at a place. Prints nothing if that node has not joined the cluster yet.
id_at() {
  local file=$DIR/n$1/data/identity.json text='' pattern='"node": *([0-9]+)'
  [ -r "$file" ] || return 0
  read -r -d '' text <"$file" || true
  if [[ $text =~ $pattern ]]; then printf '%s\n' "${BASH_REMATCH[1]}"; fi
}

# Whether the cluster has removed the node at a place, as far as `note_removed` knows. If somebody deletes the data of the node,
# a new node can join from this place.
is_removed() {
  local id
  [ -s "$DIR/removed" ] || return 1
  id=$(id_at "$1")
  [ -n "$id" ] && grep -qsx "$id" "$DIR/removed"
}

# The places of all nodes that are members of the cluster or have yet to join it.
members() {
  local i
  for ((i = 1; i <= NODES; i++)); do is_removed "$i" || printf '%s\n' "$i"; done
}

# The name of the node at a place, for messages: its id, or its folder if it has no id yet.
name_of() {
  local id
  id=$(id_at "$1")
  if [ -n "$id" ]; then printf 'n%s' "$id"; else printf 'the new node in folder n%s' "$1"; fi
}

# The place of the node with an id. If no node here has this id, it is taken for the place of a node that has not joined yet.
place_of() {
  local place known=''
  for ((place = 1; place <= NODES; place++)); do
    if [ "$(id_at "$place")" = "$1" ]; then
      printf '%s' "$place"
      return
    fi
    [ "$place" -gt "$IN_TURN_MAX" ] || known+="${known:+, }$(name_of "$place")"
  done
  if [ "$1" -ge 1 ] && [ "$1" -le "$NODES" ] && [ -z "$(id_at "$1")" ]; then
    printf '%s' "$1"
    return
  fi
  [ "$NODES" -le "$IN_TURN_MAX" ] || known+=" and $((NODES - IN_TURN_MAX)) more"
  die "there is no n$1 here; there are: $known"
}

meridian() { "$BIN" --endpoints "$(addresses)" "$@"; }

# Asks the cluster which nodes were removed, and keeps their ids in $DIR/removed, one a line. Ids are never reused.
note_removed() {
  local nodes i id
  nodes=$(meridian node list -o json --deadline 5s 2>/dev/null) || return 0
  printf '%s\n' "$nodes" | grep -E '"standing":"(removed|gone)"' | sed 's/.*"id":\([0-9]*\).*/\1/' >"$DIR/removed" || true
  # The list has a removed node for an hour only.
  for ((i = 1; i <= NODES; i++)); do
    id=$(id_at "$i")
    if [ -z "$id" ] || [[ $nodes =~ \"id\":${id}[,}] ]]; then continue; fi
    if [ "$(meridian node decommission "$id" --dry-run -o plain --deadline 5s 2>/dev/null)" = removed ]; then
      printf '%s\n' "$id" >>"$DIR/removed"
    fi
  done
}

# Stops the processes of removed nodes: they no longer serve anything.
stop_removed() {
  local i
  for ((i = 1; i <= NODES; i++)); do
    if is_removed "$i" && [ -n "$(pid_of "$i")" ]; then
      say "$(name_of "$i") was removed from the cluster for good"
      signal_node TERM "$i"
      await_end "$i"
    fi
  done
}

# The start time of a process, which distinguishes it from a later process with the same pid. Prints nothing if it has ended.
began() {
  if [ -d /proc/self ]; then
    local line fields LC_ALL=C # the name of the program can end in the middle of a letter
    { read -r line <"/proc/$1/stat"; } 2>/dev/null || return 0
    read -r -a fields <<<"${line##*) }"
    # The first thread can be a zombie while other threads still hold the ports and the data directory.
    local state=${fields[0]} threads=${fields[17]}
    [[ $state = Z && $threads -le 1 ]] || printf '%s\n' "${fields[19]}"
  elif ! ps -o lstart= -p "$1" 2>/dev/null && kill -0 "$1" 2>/dev/null; then
    echo unknown # ps needs /proc too, or is missing
  fi
}

# The pid of the node at a place. Prints nothing if it does not run.
pid_of() {
  local file pid start
  file=$DIR/n$1/pid
  [ -r "$file" ] || return 0
  { read -r pid && read -r start; } <"$file" || return 0
  if [ -n "$start" ] && [ "$(began "$pid")" = "$start" ]; then printf '%s' "$pid"; fi
}

load_settings() {
  [ -r "$DIR/settings" ] || return 1
  local name value
  while IFS='=' read -r name value; do
    case $name in
      nodes) SAVED_NODES=$value ;;
      replicas) SAVED_REPLICAS=$value ;;
      base_port) SAVED_BASE_PORT=$value ;;
      etcd_port) SAVED_ETCD_PORT=$value ;;
    esac
  done <"$DIR/settings"
}

need_cluster() {
  load_settings || die "there is no cluster in $DIR; begin with: $0 up"
  NODES=$SAVED_NODES REPLICAS=$SAVED_REPLICAS BASE_PORT=$SAVED_BASE_PORT ETCD_PORT=$SAVED_ETCD_PORT
}

need_binary() {
  [ -x "$BIN" ] && return
  [ -z "${MERIDIAN_BIN:-}" ] || die "MERIDIAN_BIN=$BIN cannot be executed"
  say "building $BIN"
  (cd "$ROOT" && cargo build --release --bin meridian)
}

# Ends the script if another process uses a port of these places. If that process is a node of another cluster, our nodes would
# join its cluster.
need_ports() {
  local i port
  for i in "$@"; do
    if [ -z "$(pid_of "$i")" ]; then
      for port in "$(port_of "$i")" "$(($(port_of "$i") + HTTP_OFFSET))"; do need_port "$port" "$i" --base-port; done
    elif [ "$ETCD_PORT" = "$SAVED_ETCD_PORT" ]; then
      continue
    fi
    [ -z "$ETCD_PORT" ] || need_port "$(etcd_port_of "$i")" "$i" --etcd-port
  done
}

# The same for one port, which the node at a place gets from an option.
need_port() {
  if (: <>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; then
    die "port $1, for $(name_of "$2"), is in use by another process; nothing was started. Choose another $3"
  fi
}

# Ends the script unless the ports of etcd's API exist, and differ from the other ports of the nodes.
check_etcd_port() {
  local first count=$(($(port_of "$NODES") - BASE_PORT + 1))
  is_number "$ETCD_PORT" && [ "${#ETCD_PORT}" -le 5 ] || usage
  ETCD_PORT=$((10#$ETCD_PORT))
  [ "$ETCD_PORT" -ge 1 ] && [ "$(etcd_port_of "$NODES")" -le 65535 ] || die "--etcd-port must be 1 to $((65536 - NODES))"
  for first in "$BASE_PORT" $((BASE_PORT + HTTP_OFFSET)); do
    if [ "$ETCD_PORT" -gt $((first - NODES)) ] && [ "$ETCD_PORT" -lt $((first + count)) ]; then
      die "the nodes use the ports $first to $((first + count - 1)) already; choose another --etcd-port"
    fi
  done
}

# Worker threads per node. The nodes share the cores of this machine, and more threads than cores slow them down.
threads() {
  local cores
  cores=$(getconf _NPROCESSORS_ONLN 2>/dev/null || echo 1)
  printf '%s' $((cores > NODES ? cores / NODES : 1))
}

start_node() {
  local node=$1 dir pid
  dir=$(node_dir "$node")
  if [ -n "$(pid_of "$node")" ]; then return; fi
  mkdir -p "$dir"
  # Only the owner may read the rows.
  [ -d "$dir/data" ] || mkdir -m 700 "$dir/data"
  local flags=()
  # The first node forms the cluster alone. With --join, it would wait for the others, which may have the rows of a cluster.
  if [ "$NODES" -gt 1 ] && { [ "$node" -gt 1 ] || [ -e "$DIR/formed" ]; }; then flags=(--join "$(addresses "$node")"); fi
  if [ -n "$ETCD_PORT" ]; then flags+=(--etcd-listen "127.0.0.1:$(etcd_port_of "$node")"); fi
  TOKIO_WORKER_THREADS=${TOKIO_WORKER_THREADS:-$(threads)} nohup "$BIN" start --data "$dir/data" --listen "$(address_of "$node")" \
    --http "127.0.0.1:$(($(port_of "$node") + HTTP_OFFSET))" ${flags[@]+"${flags[@]}"} >>"$dir/log" 2>&1 </dev/null &
  pid=$!
  printf '%s\n%s\n' "$pid" "$(began "$pid")" >"$dir/pid"
  say "$(name_of "$node"): started, pid $pid, $(address_of "$node"), log $dir/log"
}

# Waits until a node has joined the cluster.
await_joined() {
  local deadline=$((SECONDS + HEALTHY_S_MAX))
  while [ -z "$(id_at "$1")" ]; do
    [ -n "$(pid_of "$1")" ] || { tail -n 5 "$(node_dir "$1")/log" >&2; die "$(name_of "$1") ended; see $(node_dir "$1")/log"; }
    [ "$SECONDS" -lt "$deadline" ] || die "$(name_of "$1") has not joined after $HEALTHY_S_MAX s; see $(node_dir "$1")/log"
    sleep 0.05
  done
}

# Asks a node's /readyz. Prints the HTTP status, and behind it the bytes that the node has loaded, if it tells them.
readiness() {
  local port=$(($(port_of "$1") + HTTP_OFFSET)) status name value
  (
    exec 3<>"/dev/tcp/127.0.0.1/$port"
    printf 'GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n' >&3
    read -r -t 2 _ status _ <&3 || exit
    printf '%s' "$status"
    while read -r -t 2 name value <&3; do
      if [ "$name" = meridian-done-bytes: ]; then printf ' with %s bytes' "${value//[!0-9]/}"; fi
    done
  ) 2>/dev/null || printf 'no answer'
}

# Succeeds if this readiness ($2) of a node ($1) has more bytes than any earlier one. The caller has the array `most`.
advances() {
  [[ $2 =~ with\ ([0-9]+) ]] && [ "${BASH_REMATCH[1]}" -gt "${most[$1]:-0}" ] || return 1
  most[$1]=${BASH_REMATCH[1]}
}

# Waits until a node is ready for requests.
await_ready() {
  local deadline=$((SECONDS + READY_S_MAX)) status most=()
  until status=$(readiness "$1"); [ "$status" = 200 ]; do
    if advances "$1" "$status"; then deadline=$((SECONDS + READY_S_MAX)); fi
    [ -n "$(pid_of "$1")" ] || { tail -n 5 "$(node_dir "$1")/log" >&2; die "$(name_of "$1") ended; see $(node_dir "$1")/log"; }
    [ "$SECONDS" -lt "$deadline" ] || die "$(name_of "$1") is not ready after $READY_S_MAX s without progress: /readyz says $status"
    sleep 0.1
  done
}

# Waits until the process of a node has ended.
await_end() {
  local node=$1 waited=0
  while [ -n "$(pid_of "$node")" ]; do
    [ "$waited" -lt $((STOP_S_MAX * 10)) ] || die "$(name_of "$node") still runs after $STOP_S_MAX s; see $(node_dir "$node")/log"
    sleep 0.1
    waited=$((waited + 1))
  done
  rm -f "$(node_dir "$node")/pid"
}

signal_node() {
  local signal=$1 node=$2 pid
  pid=$(pid_of "$node")
  if [ -z "$pid" ]; then
    say "$(name_of "$node"): does not run"
    return
  fi
  kill "-$signal" "$pid" 2>/dev/null || true
  say "$(name_of "$node"): SIG$signal to pid $pid"
}

# Waits until the cluster is healthy and all its members are alive. With the argument `sick`, waits only for the members.
await_health() {
  local deadline=$((SECONDS + HEALTHY_S_MAX)) status='' i most=()
  while [ "$SECONDS" -lt "$deadline" ]; do
    for i in $(members); do
      [ -z "$(pid_of "$i")" ] || continue
      # The others refuse a removed node when it starts, so it ends. They can also say that it was removed.
      note_removed
      is_removed "$i" || { tail -n 5 "$(node_dir "$i")/log" >&2; die "$(name_of "$i") ended; see $(node_dir "$i")/log"; }
    done
    status=$(meridian cluster status -o json --deadline 2s 2>/dev/null || true)
    case ${1:-}$status in
      *'"healthy":true'* | *'"lacks_only_rows":true'* | sick*'"starting":false'*)
        note_removed
        case $status in *"\"nodes_alive\":$(members | wc -l | tr -d ' '),"*) return ;; esac
        ;;
    esac
    for i in $(members); do
      if advances "$i" "$(readiness "$i")"; then deadline=$((SECONDS + HEALTHY_S_MAX)); fi
    done
    sleep 0.2
  done
  die "not healthy after $HEALTHY_S_MAX s: ${status:-no answer}"
}

# Starts the first node and forms the cluster, unless that was done before.
form_cluster() {
  [ -e "$DIR/formed" ] && return
  start_node 1
  local deadline=$((SECONDS + HEALTHY_S_MAX)) fault=''
  until fault=$("$BIN" init --replicas "$REPLICAS" --endpoints "$(address_of 1)" 2>&1 >/dev/null); do
    [ "$SECONDS" -lt "$deadline" ] || die "cannot form the cluster: $fault"
    [ -n "$(pid_of 1)" ] || { tail -n 5 "$(node_dir 1)/log" >&2; die "n1 ended; see $(node_dir 1)/log"; }
    sleep 0.2
  done
  : >"$DIR/formed"
}

up() {
  local i
  if load_settings; then
    NODES=${NODES:-$SAVED_NODES} REPLICAS=${REPLICAS:-$SAVED_REPLICAS} BASE_PORT=${BASE_PORT:-$SAVED_BASE_PORT}
    [ "$BASE_PORT" = "$SAVED_BASE_PORT" ] || die "the cluster in $DIR has --base-port $SAVED_BASE_PORT"
    [ "$REPLICAS" = "$SAVED_REPLICAS" ] || die "the cluster in $DIR has --replicas $SAVED_REPLICAS"
    [ "$NODES" -ge "$SAVED_NODES" ] || die "the cluster in $DIR has $SAVED_NODES nodes; it can only grow"
  elif [ -e "$DIR/certs/ca.key" ] || [ -e "$DIR/certs/node" ]; then
    die "$DIR has the certificates of a cluster on other machines; give --hosts for that, or another --dir for one on this machine"
  else
    say "forming a new cluster on this machine, in $DIR; for an existing one, give its --dir"
  fi
  NODES=${NODES:-5} REPLICAS=${REPLICAS:-3} BASE_PORT=${BASE_PORT:-7170} ETCD_PORT=${ETCD_PORT:-$SAVED_ETCD_PORT}
  for i in "$NODES" "$REPLICAS" "$BASE_PORT"; do is_number "$i" || usage; done
  [ "$NODES" -ge 1 ] && [ "$NODES" -le "$NODES_MAX" ] || die "--nodes must be 1 to $NODES_MAX"
  [ $(($(port_of "$NODES") + HTTP_OFFSET)) -le 65535 ] || die "--base-port is too high for $NODES nodes"
  [ "$ETCD_PORT" != off ] || ETCD_PORT=''
  [ -z "$ETCD_PORT" ] || check_etcd_port
  need_binary
  # shellcheck disable=SC2046 # numbers, one word each
  need_ports $(members)
  mkdir -p "$DIR"
  printf 'nodes=%s\nreplicas=%s\nbase_port=%s\netcd_port=%s\n' "$NODES" "$REPLICAS" "$BASE_PORT" "$ETCD_PORT" >"$DIR/settings"
  # All members start together, because a majority of them must run before a new node can join.
  for i in $(members); do if [ -n "$(id_at "$i")" ]; then start_node "$i"; fi; done
  form_cluster
  # The first nodes join one after the other, so that each gets its place as its id.
  local joining=()
  for i in $(members); do
    start_node "$i"
    joining+=("$i")
    if [ "$i" -le "$IN_TURN_MAX" ] || [ "${#joining[@]}" -eq "$IN_TURN_MAX" ] || [ "$i" -eq "$NODES" ]; then
      for i in "${joining[@]}"; do await_joined "$i"; done
      joining=()
    fi
  done
  await_health
  stop_removed
  say "healthy: $(members | wc -l | tr -d ' ') nodes, $REPLICAS replicas. Try:"
  printf '%q --endpoints %s kv put hello world && %q --endpoints %s kv get hello\n' "$BIN" "$(addresses)" "$BIN" "$(addresses)"
  show_warnings
}

# The plain status prints the warnings to standard error.
show_warnings() { meridian cluster status -o plain >/dev/null || true; }

status() {
  local i pid removed
  for ((i = 1; i <= NODES; i++)); do
    pid=$(pid_of "$i")
    removed=''
    if is_removed "$i"; then removed=', removed from the cluster'; fi
    printf '%s  %s  %s\n' "$(name_of "$i")" "$(address_of "$i")" "${pid:+runs, pid }${pid:-does not run}$removed"
  done
  meridian cluster status
}

down() {
  local i
  for ((i = 1; i <= NODES; i++)); do signal_node TERM "$i"; done
  for ((i = 1; i <= NODES; i++)); do await_end "$i"; done
}

# Deletes only what this script has made: the folder may also have the key of a CA.
wipe() {
  local i
  down
  for ((i = 1; i <= NODES; i++)); do rm -rf "$(node_dir "$i")"; done
  rm -f "$DIR"/{formed,removed,drained,settings}
  if rmdir "$DIR" 2>/dev/null; then say "removed $DIR with all rows"; else say "removed the cluster with all rows; other files stay in $DIR"; fi
}

# Starts the nodes that an interrupted `roll` has left stopped, and resumes the one that it has left drained.
finish_last_roll() {
  local i
  for i in $(members); do
    [ -n "$(id_at "$i")" ] || die "$(name_of "$i") has not joined the cluster yet"
    start_node "$i"
  done
  await_health sick
  stop_removed
  if [ -s "$DIR/drained" ]; then
    meridian node resume "n$(cat "$DIR/drained")" >/dev/null
    rm "$DIR/drained"
  fi
}

# The members in the order of their restarts. Beside a node that cannot follow, only that node may stop, so it comes first.
sick_first() {
  local i ready=''
  for i in $(members); do
    if [ "$(readiness "$i")" = 200 ]; then ready+=" $i"; else printf '%s\n' "$i"; fi
  done
  printf '%s\n' "$ready"
}

roll() {
  local i id order state=''
  trap 'say "not every node was restarted. To go on, run this again. To go back, run it with the old program in MERIDIAN_BIN"' EXIT
  finish_last_roll
  order=$(members)
  # A healthy cluster must be so after each restart. For a sick one, the restarts may be the cure.
  if [[ $(meridian cluster status -o json) != *'"healthy":true'* ]]; then
    state=sick
    order=$(sick_first)
  fi
  for i in $order; do
    await_health "$state"
    id=$(id_at "$i")
    printf '%s\n' "$id" >"$DIR/drained"
    meridian node drain "n$id" --wait-max "${STOP_S_MAX}s" >/dev/null
    signal_node TERM "$i"
    await_end "$i"
    start_node "$i"
    await_health "$state"
    meridian node resume "n$id" >/dev/null
    rm "$DIR/drained"
    await_ready "$i"
  done
  trap - EXIT
  say "every node was restarted"
  await_health
  show_warnings
}

# Hands the command line over to `meridian deploy` if it is about other machines. Otherwise returns.
deploy_to_hosts() {
  local word last='' dir=$DIR remote='' package=${MERIDIAN_BIN:-}
  for word in "$@"; do
    [ "$last" != --dir ] || dir=$word
    case $word in
      --hosts | --hosts=* | --file | --file=*) remote=yes ;;
      --package | --package=*) package='' ;;
      --dir=*) dir=${word#*=} ;;
    esac
    last=$word
  done
  case ${1:-} in up | roll) ;; remove | replace | fetch) remote=yes package='' ;; *) package='' ;; esac
  [ -n "$remote" ] || [ -e "$dir/hosts.json" ] || return 0
  need_binary
  # The program to install may be for another processor, and then cannot run here.
  if ! "$BIN" deploy --help >/dev/null 2>&1; then
    BIN=$ROOT/target/release/meridian
    MERIDIAN_BIN='' need_binary
    "$BIN" deploy --help >/dev/null 2>&1 || die "$BIN does not run here; run: cargo build --release"
  fi
  exec "$BIN" deploy "$@" ${package:+--package "$package"}
}

deploy_to_hosts "$@"
COMMAND=${1:-}
[ $# -eq 0 ] || shift
NODE=''
case $COMMAND in
  up | status | down | wipe | roll) ;;
  kill | stop | start)
    NODE=${1:-}
    NODE=${NODE#n}
    is_number "$NODE" || usage
    shift
    ;;
  *) usage ;;
esac
while [ $# -gt 0 ]; do
  # For a repeated `wipe` of other machines, which finds no cluster.
  if [ "$COMMAND $1" = 'wipe --delete-data' ]; then shift; continue; fi
  [ $# -ge 2 ] || usage
  case $1 in
    --dir) case $2 in /*) DIR=$2 ;; *) DIR=$PWD/$2 ;; esac ;;
    --nodes) [ "$COMMAND" = up ] || usage; NODES=$2 ;;
    --replicas) [ "$COMMAND" = up ] || usage; REPLICAS=$2 ;;
    --base-port) [ "$COMMAND" = up ] || usage; BASE_PORT=$2 ;;
    --etcd-port) [ "$COMMAND" = up ] || usage; ETCD_PORT=$2 ;;
    *) usage ;;
  esac
  shift 2
done

if [ "$COMMAND" = wipe ] && [ ! -e "$DIR/settings" ]; then
  say "nothing to wipe in $DIR"
  exit 0
fi
if [ "$COMMAND" != up ]; then need_cluster; fi
if [ -n "$NODE" ]; then PLACE=$(place_of "$NODE"); fi

case $COMMAND in
  up) up ;;
  status) need_binary; status ;;
  down) down ;;
  roll) need_binary; roll ;;
  wipe) wipe ;;
  kill) signal_node KILL "$PLACE"; await_end "$PLACE" ;;
  stop) signal_node TERM "$PLACE"; await_end "$PLACE" ;;
  start)
    if is_removed "$PLACE"; then die "n$NODE was removed from the cluster for good; \`up --nodes $((NODES + 1))\` adds a new node"; fi
    need_binary
    need_ports "$PLACE"
    start_node "$PLACE"
    ;;
esac
