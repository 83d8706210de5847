# installation.md: "Kubernetes with kubeadm". monitoring.md: the list of members for the console.
[[ ${SCRATCH-} == /trial ]] || { echo "this changes system paths; use cargo xtask compare settings" >&2 && exit 1; }
pki=/etc/kubernetes/pki/etcd
mkdir -p $pki
cp "$SCRATCH/ca.crt" $pki
for name in server peer healthcheck-client; do
  cp "$SCRATCH/tls.crt" $pki/$name.crt
  cp "$SCRATCH/tls.key" $pki/$name.key
done
# This stands in for `kubectl exec`.
kubectl() {
  while [[ $1 != -- ]]; do shift; done
  "${@:2}"
}
start cp1 $KUBEADM_COMMAND
ready cp1
prints ', started, cp1, ' manual 'kubectl -n kube-system exec'
manual 'cd /etc/kubernetes/pki/etcd'
prints ', started, cp1, ' manual 'etcdctl --cacert=ca.crt --cert=healthcheck-client.crt'
