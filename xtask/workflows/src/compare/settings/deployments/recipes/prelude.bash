# Functions for the recipes. The arguments are pairs: the start of a command, and the command as the manual prints it.
set -eEuo pipefail
shopt -s inherit_errexit
declare -A printed
while (($#)); do
  printed[$1]=$2
  shift 2
done
# The transcript shows commands and their output even if a script captures or redirects them.
exec 3>&2
trap 'echo "failed: $BASH_COMMAND" >&3' ERR
trap '(($? == 0)) || tail -v -n 3 "$SCRATCH"/*.log >&3' EXIT

# manual START [PLACEHOLDER VALUE]...: runs a command of the manual, with the first match of each placeholder filled in.
manual() {
  local command=${printed[$1]}
  shift
  while (($#)); do
    [[ $command == *"$1"* ]] || { echo "no $1 in: $command" >&3 && exit 1; }
    command=${command/"$1"/"$2"}
    shift 2
  done
  echo "\$ $command" >&3
  eval "${launch-} $command"
}

# start NAME COMMAND...: runs a program, or a command of the manual, in the background.
declare -A pids
start() {
  local name=$1
  shift
  # The background job opens the log later, so `logged` could otherwise match a line from the program's previous run.
  : >"$SCRATCH/$name.log"
  if [[ $1 == manual ]]; then launch=exec "$@"; else exec "$@"; fi >"$SCRATCH/$name.log" 2>&1 &
  pids[$name]=$!
}

# stop NAME...
stop() {
  local name
  for name; do
    kill "${pids[$name]}"
    wait "${pids[$name]}" || true
  done
}

# retry COMMAND...: repeats a command until it succeeds, for up to a minute.
retry() {
  local deadline=$((SECONDS + 60))
  until "$@"; do
    ((SECONDS < deadline)) || return 1
    sleep 0.3
  done
}

# logged NAME TEXT: waits for a line in the log of a background program.
logged() { retry grep -qs "$2" "$SCRATCH/$1.log"; }

# ready NAME...: waits until members serve clients.
ready() {
  local name
  for name; do logged "$name" 'ready to serve client requests'; done
}

# prints PATTERN COMMAND...: the command must succeed, and a line of its output must match the extended regular expression.
prints() {
  local output
  output=$("${@:2}") || { echo "$output" >&3 && return 1; }
  grep -Eq -- "$1" <<<"$output" || { echo "expected /$1/ in: $output" >&3 && return 1; }
}

# has_member DIRECTORY
has_member() { [[ -f $1/member/snap/db ]] || { echo "$1 holds no member" >&3 && return 1; }; }

# member PROGRAM NUMBER [FLAG]...: starts the member nNUMBER at 10.0.0.NUMBER. Only n1 listens on loopback too.
scheme=http n1_directory=/var/lib/etcd
member() {
  local url=$scheme://10.0.0.$2 directory=/srv/n$2 loopback= tls=()
  if (($2 == 1)); then directory=$n1_directory loopback=,http://127.0.0.1:2379; fi
  if [[ $scheme == https ]]; then
    tls=(--{,peer-}{cert-file="$SCRATCH/tls.crt",key-file="$SCRATCH/tls.key",trusted-ca-file="$SCRATCH/ca.crt"})
  fi
  start "n$2" "$1" --listen-client-urls="$url:2379$loopback" --advertise-client-urls="$url:2379" \
    --listen-peer-urls="$url:2380" --data-dir="$directory" "${tls[@]}" "${@:3}"
}

# cluster PROGRAM: starts n1, n2 and n3, and waits until they serve clients.
cluster() {
  local n
  for n in 1 2 3; do
    member "$1" $n --name=n$n --initial-advertise-peer-urls=$scheme://10.0.0.$n:2380 \
      --initial-cluster=n1=$scheme://10.0.0.1:2380,n2=$scheme://10.0.0.2:2380,n3=$scheme://10.0.0.3:2380
  done
  ready n1 n2 n3
}

# member_id NAME
member_id() { etcdctl member list | grep ", $1, " | cut -d, -f1; }

# revision: prints the current revision.
revision() { etcdctl get any -w fields | sed -n 's/^"Revision" : //p'; }

# export_printed TEXT: exports the variables that `member add` has printed.
export_printed() { eval "$(sed -n 's/^ETCD_/export &/p' <<<"$1")"; }
