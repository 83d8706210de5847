# backup.md and undelete.md. Their revisions, indexes and history are examples, so they are replaced like placeholders.
[[ ${SCRATCH-} == /trial ]] || { echo "this changes system paths; use cargo xtask compare settings" >&2 && exit 1; }
url=file:///mnt/backup/etcd
mkdir -p /mnt/backup/etcd
cp "$SCRATCH/age-1.key" key.txt
start n1 manual 'etcd … --backup-url' … --data-dir=/var/lib/etcd age1… "$(<"$SCRATCH/age-1.pub")" age1… "$(<"$SCRATCH/age-2.pub")"
ready n1
has_member /var/lib/etcd
logged n1 'stored a backup base'

etcdctl put /config/a 1
before=$(revision)
etcdctl del --prefix /config/
prints "--rev $before" manual 'etcdctl undelete --prefix /config/'
manual 'etcdctl undelete --prefix /config/ --rev' 9390 "$before"
prints '^1$' etcdctl get /config/a

etcdctl del --prefix /config/
retry prints 'delete prefix "/config/"' manual 'etcdutl backup log' URL $url
read -r _ _ history _ index _ <<<"$(manual 'etcdutl backup log' URL $url)"
prints "$history" manual 'etcdutl backup list URL' URL $url
manual 'etcdutl backup export URL' URL $url 200449683e337f99 "$history" 9402 "$index"
manual 'etcdctl undelete --prefix /config/ --from'
prints '^1$' etcdctl get /config/a

# Kubernetes marks a namespace as terminating, deletes its objects, and then deletes the namespace.
etcdctl put /registry/namespaces/shop '{"metadata":{}}'
etcdctl put /registry/pods/shop/web pod
etcdctl put /registry/namespaces/shop '{"metadata":{"deletionTimestamp":"2026-12-29T06:12:07Z"}}'
etcdctl del /registry/pods/shop/web
etcdctl del /registry/namespaces/shop
manual 'etcdctl snapshot save now.db'
prints '2 would be created' manual 'etcdctl undelete --kubernetes-namespace shop'
manual 'etcdctl undelete --kubernetes-namespace shop --yes'
prints '"metadata":..}$' etcdctl get /registry/namespaces/shop
prints '^pod$' etcdctl get /registry/pods/shop/web

# The commands that helm.md runs inside a pod to restore from the backup, or from a volume.
kubectl() {
  while [[ $1 != -- ]]; do shift; done
  "${@:2}"
}
prints "$history" manual 'kubectl exec new-etcd-0 -- etcdutl backup list' s3://bucket/etcd $url
manual 'kubectl exec -i new-etcd-0 -- etcdutl backup export' s3://bucket/etcd $url HISTORY "$history"
etcdutl snapshot status /var/lib/etcd/restore.db
stop n1
manual 'kubectl exec new-etcd-0 -- etcdutl repair' /var/lib/etcd/restore.db repaired.db /source/data /var/lib/etcd
etcdutl snapshot status repaired.db
