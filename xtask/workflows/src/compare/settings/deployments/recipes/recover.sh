# The steps of runbooks/quorum-loss.md. Upstream etcd has written the most recent directory, and later opens the recovered one.
[[ ${SCRATCH-} == /trial ]] || { echo "this changes system paths; use cargo xtask compare settings" >&2 && exit 1; }
cluster "$UPSTREAM"
stop n1
retry etcdctl --endpoints=10.0.0.2:2379 put greeting hello
stop n2 n3

member etcd 1 --name=n1
retry etcdctl endpoint status
stop n1
prints 'comes from /srv/n2' etcdutl recover --data-dir /var/lib/etcd /srv/n2
member etcd 1 --name=n1
ready n1
etcdctl endpoint health
stop n1
member "$UPSTREAM" 1 --name=n1
retry prints '^hello$' etcdctl get greeting
