# members-file.md, and the commands that helm.md runs inside the pods. `cargo xtask helm` tests the chart itself.
mkdir -p /etc/etcd /var/lib/etcd
for n in 1 2 3; do echo "n$n=http://10.0.0.$n:2380"; done >/etc/etcd/members
start n1 manual 'etcd --name n1 --data-dir /var/lib/etcd/n1 --members-file'
for n in 2 3; do
  member etcd $n --name=n$n --initial-advertise-peer-urls=http://10.0.0.$n:2380 --members-file=/etc/etcd/members
done
ready n1 n2 n3

# kubectl exec POD -- COMMAND...: runs the command here, against n1 unless it names an endpoint.
kubectl() {
  while [[ $1 != -- ]]; do shift; done
  if [[ $* == *--endpoints* ]]; then "${@:2}"; else "${@:2}" --endpoints=10.0.0.1:2379; fi
}
prints OK manual 'kubectl exec etcd-0 -- etcdctl put'
prints n3 manual 'kubectl exec etcd-0 -- etcdctl member list'
prints '"Count" : 1' manual 'kubectl exec new-etcd-0 -- etcdctl get'
prints saved manual 'kubectl exec new-etcd-0 -- etcdctl --endpoints=http://etcd:' //etcd: //10.0.0.1:

password=secret
etcdctl --endpoints=10.0.0.1:2379 user add "root:$password"
etcdctl --endpoints=10.0.0.1:2379 auth enable
prints 'Status: true' manual 'kubectl exec -it etcd-0 -- etcdctl --user=root' =root "=root:$password"
prints saved manual 'kubectl exec new-etcd-0 -- etcdctl --endpoints=http://apisix' apisix-etcd 10.0.0.1
