# snapshots.md and repair.md. tools.md: "Defragment or hash a database".
[[ ${SCRATCH-} == /trial ]] || { echo "this changes system paths; use cargo xtask compare settings" >&2 && exit 1; }
scheme=https
export ETCDCTL_ENDPOINTS=https://10.0.0.1:2379 ETCDCTL_CACERT=$SCRATCH/ca.crt
export ETCDCTL_CERT=$SCRATCH/tls.crt ETCDCTL_KEY=$SCRATCH/tls.key
cluster etcd
etcdctl put greeting hello
manual 'ETCDCTL_ENDPOINTS=https://10.0.0.1:2379 etcdctl snapshot save backup.db'
prints 'TOTAL KEYS' manual 'etcdutl snapshot status -w table backup.db'
prints 'can be restored' manual 'etcdctl doctor --backup backup.db'
etcdctl put greeting lost
stop n1 n2 n3

manual 'etcdutl repair --data-dir /var/lib/etcd'
manual 'etcdutl repair --data-dir /var/lib/etcd --output'
etcdutl snapshot status /tmp/saved.db
manual 'node-bin defrag --data-dir=DIR' DIR /var/lib/etcd
manual 'node-bin hashkv FILE' FILE backup.db

rm -r /var/lib/etcd /srv/n2 /srv/n3
manual 'etcdutl snapshot restore backup.db --data-dir=/var/lib/etcd --name=n1'
has_member /var/lib/etcd
for n in 2 3; do
  manual 'etcdutl snapshot restore backup.db --data-dir=/var/lib/etcd --name=n1' /var/lib/etcd /srv/n$n name=n1 name=n$n urls=https://10.0.0.1 urls=https://10.0.0.$n
done
member etcd 1 --name=n1
member etcd 2 --name=n2
member "$UPSTREAM" 3 --name=n3
ready n1 n2 n3
prints '^hello$' etcdctl get greeting
stop n1 n2 n3

rm -r /var/lib/etcd
manual 'etcdutl snapshot restore backup.db --name=n1'
member etcd 1 --name=n1
ready n1
prints '^"Count" : 1$' manual 'etcdctl get --prefix'
