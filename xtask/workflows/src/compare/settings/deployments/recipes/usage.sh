# usage.md
cluster etcd
etcdctl put /registry/pods/default/web value
prints /registry/pods/ manual 'etcdctl du'
prints 'Put +/registry/pods/' manual 'etcdctl top --last 5m'
