package main

import (
	"io"
	"os"
	"strconv"
	"time"

	v3 "go.etcd.io/etcd/client/v3"
)

// etcdctl returns a row that runs etcdctl against each of the two stores.
func etcdctl(name string, args ...string) row {
	return stored(name, func(s *side, _ int) {
		s.tool(1, func() []string {
			return append([]string{"etcdctl", "--command-timeout=2m", "--endpoints", s.url}, args...)
		})
	})
}

// etcdutl returns a row that runs etcdutl with a snapshot of each store as the database of the data directory "in".
func etcdutl(name string, args ...string) row {
	return stored(name, func(s *side, _ int) {
		check(os.MkdirAll(s.path("in/member/snap"), 0o700))
		snapshot, file := must(s.SnapshotWithVersion(s.ctx)).Snapshot, must(os.Create(s.path(database)))
		must(io.Copy(file, snapshot))
		check(file.Close())
		check(snapshot.Close())
		defer os.RemoveAll(s.path("out"))
		s.tool(1, func() []string { return append([]string{"etcdutl"}, args...) })
	})
}

const database = "in/member/snap/db"

// mirror measures make-mirror while it copies the keys that exist, or else as many new ones.
func mirror(name string, existing bool) row {
	return row{name, "key", []int{200, 2000}, func(s *side, keys int) {
		from, to := fresh(), fresh()
		w := s.watchStream().create(1, 0, samePrefix(to))
		if existing {
			s.fill(from, keys)
		}
		must(s.Put(s.ctx, from, "first"))
		begin := time.Now()
		cmd := s.start("etcdctl", "--endpoints", s.url, "make-mirror", "--prefix", from, "--dest-prefix", to, s.url)
		defer cmd.Process.Kill()
		if w.exchange(0, 1, nil); !existing {
			parallel(keys, 16, func(i int) { must(s.Put(s.ctx, from+strconv.Itoa(i), value)) })
		}
		for must(s.Get(s.ctx, to, v3.WithPrefix(), v3.WithCountOnly())).Count <= int64(keys) {
			time.Sleep(20 * time.Millisecond)
		}
		s.record(keys, cpuTime(cmd.Process.Pid), time.Since(begin), peakMemory(cmd.Process.Pid))
	}}
}

var toolGroups = []group{{
	twoStores,
	[]row{
		etcdctl("etcdctl/get-simple", "get", "--prefix", "/r/"),
		etcdctl("etcdctl/get-json", "get", "--prefix", "/r/", "-w", "json"),
		etcdctl("etcdctl/get-fields", "get", "--prefix", "/r/", "-w", "fields"),
		etcdctl("etcdctl/get-protobuf", "get", "--prefix", "/r/", "-w", "protobuf"),
		etcdutl("etcdutl/snapshot-restore", "snapshot", "restore", database, "--data-dir", "out"),
		etcdutl("etcdutl/hashkv", "hashkv", database),
		etcdutl("etcdutl/defrag", "defrag", "--data-dir", "in"),
	},
}, {
	oneMember,
	[]row{
		mirror("etcdctl/mirror-existing", true),
		mirror("etcdctl/mirror-changes", false),
		{"server/first-start", "start", nil, func(s *side, _ int) {
			begin := time.Now()
			s.cluster(1)
			member := s.measured[0].Process
			defer member.Kill()
			s.record(1, cpuTime(member.Pid), time.Since(begin), peakMemory(member.Pid))
		}},
	},
}}
