# migration.md: "Switch the members to node-bin". monitoring.md and installation.md: checks of a cluster.
[[ ${SCRATCH-} == /trial ]] || { echo "this changes system paths; use cargo xtask compare settings" >&2 && exit 1; }
cluster "$UPSTREAM"
etcdctl put greeting hello
stop n1
start n1 manual 'node-bin --name n1' … \
  '--listen-peer-urls=http://10.0.0.1:2380 --listen-client-urls=http://10.0.0.1:2379,http://127.0.0.1:2379 --advertise-client-urls=http://10.0.0.1:2379'
ready n1
retry prints '^hello$' etcdctl get greeting
retry manual 'etcdctl endpoint health --cluster'
prints '^3 members, all reachable' manual 'etcdctl doctor --endpoints'
# A warning about the mixed versions or a slow disk sets the exit status, so only the report is checked.
manual 'etcdctl doctor --sample=1m' >"$SCRATCH/report" || true
prints '^3 members, all reachable' cat "$SCRATCH/report"
stop n1
member "$UPSTREAM" 1 --name=n1
ready n1
retry prints '^hello$' etcdctl get greeting
