# installation.md: "Build from source". operations.md: "Configuration". tools.md and authentication.md.
[[ ${SCRATCH-} == /trial ]] || { echo "this changes system paths; use cargo xtask compare settings" >&2 && exit 1; }
mkdir -p ~/.cargo/bin
ln -s /usr/local/bin/node-bin ~/.cargo/bin/
manual 'for name in etcd etcdctl etcdutl'
prints '^etcdutl version' ~/.cargo/bin/etcdutl version
rm /usr/local/bin/etcdctl
manual 'ln -s node-bin /usr/local/bin/etcdctl'
prints '^etcd Version' manual 'etcd --version'
prints '--data-dir' manual 'node-bin --help'
prints '^\.TH' manual 'node-bin man'
prints '^\.TH' manual 'etcdctl man'
prints 'complete' manual 'etcdctl completion SHELL' SHELL bash

start n1 ~/.cargo/bin/etcd
ready n1
has_member default.etcd
manual 'etcdctl put greeting hello'
prints '"value":"aGVsbG8="' manual 'curl -s http://127.0.0.1:2379/v3/kv/range'
prints '\| +default +\|' manual 'node-bin etcdctl member list'

# Passwords come from the standard input. That of `--user` is read first.
manual 'etcdctl user add root' <<<$'secret\nsecret'
manual 'etcdctl auth enable'
manual 'etcdctl --user=root role add' <<<secret
manual 'etcdctl --user=root role grant-permission' <<<secret
manual 'etcdctl --user=root user add' <<<$'secret\nwonder\nwonder'
manual 'etcdctl --user=root user grant-role' <<<secret
prints '^OK$' manual 'etcdctl --user=alice put' <<<wonder
if etcdctl --user=alice:wonder put greeting outside 2>"$SCRATCH/denied"; then false; fi
prints 'permission denied' cat "$SCRATCH/denied"
if manual 'etcdctl --user=alice get /other' <<<wonder 2>"$SCRATCH/denied"; then false; fi
prints 'permission denied' cat "$SCRATCH/denied"
