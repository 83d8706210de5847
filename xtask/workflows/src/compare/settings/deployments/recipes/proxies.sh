# unix-sockets.md, proxies.md and discovery.md.
[[ ${SCRATCH-} == /trial ]] || { echo "this changes system paths; use cargo xtask compare settings" >&2 && exit 1; }
cp "$SCRATCH/ca.crt" .
mkdir /run/etcd
tls="--cert-file=$SCRATCH/tls.crt --key-file=$SCRATCH/tls.key"
start n1 manual 'node-bin --listen-client-urls=unix:' … "--advertise-client-urls=https://10.0.0.1:2379 $tls"
ready n1
etcdctl --endpoints=https://10.0.0.1:2379 --cacert=ca.crt put greeting hello
prints '^hello$' manual 'etcdctl --endpoints=unix:'
prints etcdserver manual 'curl --unix-socket'

start gateway manual 'node-bin gateway start'
retry prints '^hello$' etcdctl --endpoints=https://10.0.0.3:23790 --cacert=ca.crt get greeting
stop gateway
start proxy manual 'node-bin grpc-proxy start'
retry prints '^hello$' etcdctl --endpoints=127.0.0.1:23790 get greeting
retry prints '"health":"true"' curl -s http://10.0.0.3:9978/health
prints '^etcd_server_has_leader 1' curl -s http://10.0.0.3:9978/metrics

start registry etcd --name=registry --listen-client-urls=https://10.0.0.9:2379 --advertise-client-urls=https://10.0.0.9:2379 \
  --listen-peer-urls=http://10.0.0.9:2380 $tls
ready registry
ETCDCTL_CACERT=ca.crt manual 'etcdctl --endpoints=https://10.0.0.9:2379 put' TOKEN first
for n in 2 3 4; do
  member etcd $n --name=n$n --initial-advertise-peer-urls=http://10.0.0.$n:2380 --discovery-token=first \
    --discovery-endpoints=https://10.0.0.9:2379 --discovery-cacert=ca.crt --discovery-insecure-transport=false
done
ready n2 n3 n4
prints ', n4, ' etcdctl --endpoints=10.0.0.2:2379 member list
