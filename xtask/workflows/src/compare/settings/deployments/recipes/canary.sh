# migration.md: "Try a canary member". The canary is the member that gets /var/lib/etcd.
[[ ${SCRATCH-} == /trial ]] || { echo "this changes system paths; use cargo xtask compare settings" >&2 && exit 1; }
n1_directory=/srv/n1
cluster "$UPSTREAM"
manual 'ETCDCTL_ENDPOINTS=10.0.0.1:2379'
export ETCDCTL_ENDPOINTS
etcdctl put greeting hello

# etcd rejects changes of the membership until its members have been connected for five seconds.
added=$(retry manual 'etcdctl member add canary')
export_printed "$added"
start canary manual 'node-bin --data-dir=/var/lib/etcd'
unset "${!ETCD_@}"
ready canary
has_member /var/lib/etcd
id=$(member_id canary)

manual 'ETCDCTL_ENDPOINTS=10.0.0.4:2379 etcdctl snapshot save'
hashed=$(manual 'etcdutl hashkv canary.db')
IFS=', ' read -r hash rev _ <<<"$hashed"
prints ", $hash(,|$)" manual 'etcdctl endpoint hashkv' REVISION "$rev"

retry manual 'etcdctl member promote ID' ID "$id"
ETCDCTL_ENDPOINTS=10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379 manual 'etcdctl move-leader ID' ID "$id"
prints '^4 members, all reachable; canary is the leader' manual 'etcdctl doctor --hash'

manual 'ETCDCTL_ENDPOINTS=10.0.0.4:2379 etcdctl move-leader' GO_ID "$(member_id n2)"
retry manual 'etcdctl member remove ID' ID "$id"
wait "${pids[canary]}" || true
retry manual 'etcdctl doctor --restart=NAME' NAME n1
# n2 is the leader, so its followers must be able to elect another.
manual 'etcdctl doctor --restart=NAME' NAME n2
