# operations.md: "Back up and restore" and "Defragment and compare databases". repair.md.
scheme=https
cp "$SCRATCH/ca.crt" .
cp "$SCRATCH/tls.crt" root.crt
cp "$SCRATCH/tls.key" root.key
cluster etcd
etcdctl put greeting hello
manual 'node-bin snapshot save'
prints 'TOTAL KEYS' manual 'node-bin snapshot status'
etcdctl put greeting lost
stop n1 n2 n3

manual 'etcdutl repair --data-dir /var/lib/etcd'
manual 'etcdutl repair --data-dir /var/lib/etcd --output'
etcdutl snapshot status /tmp/saved.db
manual 'node-bin defrag --data-dir=DIR' DIR /var/lib/etcd
manual 'node-bin hashkv FILE' FILE backup.db

rm -r /var/lib/etcd /srv/n2 /srv/n3
manual 'node-bin snapshot restore'
has_member /var/lib/etcd
for n in 2 3; do
  manual 'node-bin snapshot restore' /var/lib/etcd /srv/n$n name=n1 name=n$n urls=https://10.0.0.1 urls=https://10.0.0.$n
done
member etcd 1 --name=n1
member etcd 2 --name=n2
member "$UPSTREAM" 3 --name=n3
ready n1 n2 n3
prints '^hello$' etcdctl get greeting
