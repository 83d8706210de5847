package main

import (
	"bufio"
	"encoding/json"
	"io"
	"net/http"
	"os/exec"
	"slices"
	"strings"

	v3 "go.etcd.io/etcd/client/v3"
)

// request sends a GET, or a POST if there is a body. Headers are pairs of name and value.
func (s *side) request(path, body string, headers ...string) io.ReadCloser {
	method := http.MethodGet
	if body != "" {
		method = http.MethodPost
	}
	request := must(http.NewRequestWithContext(s.ctx, method, s.url+path, strings.NewReader(body)))
	for i := 0; i < len(headers); i += 2 {
		request.Header.Set(headers[i], headers[i+1])
	}
	response := must(s.http.Do(request))
	expect(response.StatusCode, http.StatusOK)
	return response.Body
}

func drain(r io.ReadCloser) {
	defer r.Close()
	must(io.Copy(io.Discard, r))
}

func requests(n int, path, body string, headers ...string) func(*side, int) {
	return func(s *side, _ int) { s.repeat(n, 1, func(int) { drain(s.request(path, body, headers...)) }) }
}

// object encodes pairs of name and bytes as the JSON gateway expects them.
func object(pairs ...string) string {
	fields := map[string][]byte{}
	for i := 0; i < len(pairs); i += 2 {
		fields[pairs[i]] = []byte(pairs[i+1])
	}
	return string(must(json.Marshal(fields)))
}

// proxy starts a member with 10 000 keys, and a proxy in front of it. Only the proxy is measured.
func proxy(command string) func(*side) {
	return func(s *side) {
		s.cluster(1)
		s.fill("/r/", 10_000)
		address := freeAddress()
		s.measured = []*exec.Cmd{s.start("etcd", command, "start", "--listen-addr", address, "--endpoints", strings.TrimPrefix(s.url, "http://"))}
		s.use("http://" + address)
	}
}

func lists(s *side, _ int) {
	s.repeat(20, 1, func(int) { expect(len(must(s.Get(s.ctx, "/r/", v3.WithPrefix())).Kvs), 10_000) })
}

// stored returns a row that runs after the database has grown to each size.
func stored(name string, run func(s *side, keys int)) row {
	return row{name, "request", rangeSizes, func(s *side, keys int) {
		store := slices.IndexFunc(rangeSizes, func(size int) bool { return scaled(size) == keys })
		s.use(s.urls[store])
		s.measured = s.started[store:][:1]
		run(s, keys)
	}}
}

// twoStores starts two separate members, which hold the two range sizes.
func twoStores(s *side) {
	var urls []string
	for _, keys := range rangeSizes {
		s.cluster(1)
		s.fill("/r/", scaled(keys))
		urls = append(urls, s.url)
	}
	s.urls = urls
}

var serviceGroups = []group{{
	func(s *side) { s.cluster(1); s.fill("/r/", 10_000); must(s.Put(s.ctx, "/large", megabyte)) },
	[]row{
		{"json/get", "request", nil, requests(500, "/v3/kv/range", object("key", key("/r/", 1)))},
		{"json/get-new-connection", "connection", nil, requests(300, "/v3/kv/range", object("key", key("/r/", 1)), "Connection", "close")},
		{"json/range", "request", []int{1000, 10_000}, func(s *side, keys int) {
			requests(30_000/keys, "/v3/kv/range", object("key", "/r/", "range_end", key("/r/", keys)))(s, 0)
		}},
		{"json/get-1MB", "request", nil, requests(20, "/v3/kv/range", object("key", "/large"))},
		{"json/put", "request", nil, requests(300, "/v3/kv/put", object("key", "/small", "value", value))},
		{"json/put-1MB", "request", nil, requests(10, "/v3/kv/put", object("key", "/large", "value", megabyte))},
		{"json/watch", "event", nil, func(s *side, _ int) {
			k := fresh()
			streams := times(20, func(int) *bufio.Reader {
				lines := bufio.NewReader(s.request("/v3/watch", `{"create_request":`+object("key", k)+"}"))
				must(lines.ReadString('\n'))
				return lines
			})
			s.measure(20*100, func() {
				for range 100 {
					must(s.Put(s.ctx, k, value))
					for _, lines := range streams {
						must(lines.ReadString('\n'))
					}
				}
			})
		}},
		{"http/metrics", "request", nil, requests(30, "/metrics", "")},
		{"http/metrics-gzip", "request", nil, requests(30, "/metrics", "", "Accept-Encoding", "gzip")},
		{"http/health", "request", nil, requests(500, "/health", "")},
		{"http/readyz", "request", nil, requests(500, "/readyz", "")},
		{"admin/member-list", "request", nil, func(s *side, _ int) {
			s.repeat(500, 1, func(int) { must(s.MemberList(s.ctx)) })
		}},
		{"admin/status", "request", nil, func(s *side, _ int) {
			maintenance := s.maintenance()
			s.repeat(500, 1, func(int) { must(maintenance.Status(s.ctx, s.url)) })
		}},
		{"admin/alarm-list", "request", nil, func(s *side, _ int) {
			s.repeat(300, 1, func(int) { must(s.AlarmList(s.ctx)) })
		}},
	},
}, {
	twoStores,
	[]row{
		stored("admin/hashkv", func(s *side, keys int) {
			s.repeat(300_000/keys, 1, func(int) { must(s.maintenance().HashKV(s.ctx, s.url, 0)) })
		}),
		stored("admin/snapshot", func(s *side, keys int) {
			s.repeat(100_000/keys, 1, func(int) { drain(must(s.SnapshotWithVersion(s.ctx)).Snapshot) })
		}),
		stored("admin/defragment", func(s *side, _ int) {
			s.repeat(1, 1, func(int) { must(s.maintenance().Defragment(s.ctx, s.url)) })
		}),
		stored("admin/compact-little", func(s *side, _ int) {
			revision := s.fill("/r/", 100)
			s.repeat(1, 1, func(int) { must(s.Compact(s.ctx, revision, v3.WithCompactPhysical())) })
		}),
		stored("admin/compact-half", func(s *side, keys int) {
			revision := s.fill("/r/", keys)
			s.repeat(1, 1, func(int) { must(s.Compact(s.ctx, revision, v3.WithCompactPhysical())) })
		}),
	},
}, {
	proxy("grpc-proxy"),
	[]row{
		{"grpc-proxy/get", "request", nil, gets(2000, 16)},
		{"grpc-proxy/get-serializable", "request", nil, gets(2000, 16, v3.WithSerializable())},
		{"grpc-proxy/put", "request", nil, puts(2000, 16)},
		{"grpc-proxy/list", "request", nil, lists},
		createAndCancel("grpc-proxy/watch-create", distinctKeys),
		watchedPuts("grpc-proxy/watch-put", distinctKeys, 1),
	},
}, {
	proxy("gateway"),
	[]row{
		{"tcp-gateway/get", "request", nil, gets(1000, 1)},
		{"tcp-gateway/get-1MB", "request", nil, largeGets},
		{"tcp-gateway/connection", "connection", nil, newConnections},
	},
}}
