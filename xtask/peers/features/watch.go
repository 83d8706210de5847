package main

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	v3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

// A watchStream is a bare gRPC stream, because clientv3 creates only one watch at a time. It ends with the round.
type watchStream struct {
	pb.Watch_WatchClient
}

func (s *side) watchStream() watchStream {
	return watchStream{must(pb.NewWatchClient(s.ActiveConnection()).Watch(s.ctx, grpc.MaxCallRecvMsgSize(1<<30)))}
}

// exchange sends n requests, and waits for as many responses without events, and for the given number of events.
func (w watchStream) exchange(n, events int, request func(i int) *pb.WatchRequest) {
	go func() {
		for i := range n {
			w.Send(request(i)) // Recv reports a failure
		}
	}()
	for answers := 0; answers < n || events > 0; {
		response := must(w.Recv())
		expect(response.CancelReason, "")
		if events -= len(response.Events); len(response.Events) == 0 {
			answers++
		}
	}
}

func (w watchStream) create(n, events int, watch func(i int) *pb.WatchCreateRequest) watchStream {
	w.exchange(n, events, func(i int) *pb.WatchRequest {
		return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: watch(i)}}
	})
	return w
}

func (w watchStream) cancel(n int) {
	w.exchange(n, 0, func(i int) *pb.WatchRequest {
		return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: int64(i)}}}
	})
}

// during runs the writes while it receives the events.
func (w watchStream) during(events int, writes func()) {
	parallel(2, 2, func(i int) { []func(){writes, func() { w.exchange(0, events, nil) }}[i]() })
}

// A shape describes the watches under a prefix.
type shape func(prefix string) func(i int) *pb.WatchCreateRequest

func shapeOf(bounds func(prefix string, i int) (key, end string)) shape {
	return func(prefix string) func(int) *pb.WatchCreateRequest {
		return func(i int) *pb.WatchCreateRequest {
			key, end := bounds(prefix, i)
			return &pb.WatchCreateRequest{Key: []byte(key), RangeEnd: []byte(end)}
		}
	}
}

var (
	distinctKeys = shapeOf(func(p string, i int) (string, string) { return key(p, i), "" })
	samePrefix   = shapeOf(func(p string, i int) (string, string) { return p, v3.GetPrefixRangeEnd(p) })
	// Every key from the tenth on is in ten of these ranges.
	overlapping = shapeOf(func(p string, i int) (string, string) { return key(p, i), key(p, i+10) })
)

var watchSizes = []int{1000, 10_000}

func createAndCancel(name string, watches shape) row {
	return row{name, "watch", watchSizes, func(s *side, n int) {
		w := s.watchStream()
		s.measure(n, func() { w.create(n, 0, watches(fresh())).cancel(n) })
	}}
}

func watchedPuts(name string, watches shape, eventsPerPut int) row {
	return row{name, "put", watchSizes, func(s *side, n int) {
		prefix := fresh()
		w := s.watchStream().create(n, 0, watches(prefix))
		s.measure(900, func() {
			w.during(900*eventsPerPut, func() {
				parallel(900, 16, func(i int) { must(s.Put(s.ctx, key(prefix, 10+i*(n-10)/900), value)) })
			})
		})
	}}
}

// resumed returns a row in which n watches of distinct keys start before 10 000 changes, as after a reconnection.
func resumed(name string, sizes []int, oneByOne bool) row {
	return row{name, "watch", sizes, func(s *side, n int) {
		prefix, first, w := fresh(), s.revision()+1, s.watchStream()
		s.fill(prefix, 10_000)
		watch := func(i int) *pb.WatchCreateRequest {
			return &pb.WatchCreateRequest{Key: []byte(key(prefix, i)), StartRevision: first}
		}
		s.measure(n, func() {
			if !oneByOne {
				w.create(n, n, watch)
				return
			}
			watcher := v3.NewWatcher(s.Client)
			defer watcher.Close()
			channels := times(n, func(i int) v3.WatchChan { return watcher.Watch(s.ctx, key(prefix, i), v3.WithRev(first)) })
			for _, channel := range channels {
				expect(len((<-channel).Events), 1)
			}
		})
	}}
}

var watchGroups = []group{{
	oneMember,
	[]row{
		createAndCancel("watch/create-distinct", distinctKeys),
		createAndCancel("watch/create-overlapping", overlapping),
		createAndCancel("watch/create-same-prefix", samePrefix),
		watchedPuts("watch/put-distinct", distinctKeys, 1),
		watchedPuts("watch/put-overlapping", overlapping, 10),
		{"watch/short-lived", "watch", nil, shortWatches},
		{"watch/progress", "request", watchSizes, func(s *side, n int) {
			w := s.watchStream().create(n, 0, distinctKeys(fresh()))
			s.repeat(200, 1, func(int) {
				w.exchange(1, 0, func(int) *pb.WatchRequest {
					return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{}}
				})
			})
		}},
		{"watch/streams-prev-kv", "event", []int{20, 200}, func(s *side, n int) {
			k := fresh()
			streams := times(n, func(int) watchStream {
				return s.watchStream().create(1, 0, func(int) *pb.WatchCreateRequest {
					return &pb.WatchCreateRequest{Key: []byte(k), PrevKv: true}
				})
			})
			s.measure(6000/n*n, func() {
				for range 6000 / n {
					must(s.Put(s.ctx, k, value))
					for _, w := range streams {
						w.exchange(0, 1, nil)
					}
				}
			})
		}},
		{"watch/history-prev-kv", "event", []int{3000, 30_000}, func(s *side, n int) {
			prefix := fresh()
			first := s.fill(prefix, n) + 1
			s.fill(prefix, n)
			watch := samePrefix(prefix)(0)
			watch.StartRevision, watch.PrevKv = first, true
			s.measure(n, func() { s.watchStream().create(1, n, func(int) *pb.WatchCreateRequest { return watch }) })
		}},
		{"watch/fragments", "event", []int{1000, 10_000}, func(s *side, n int) {
			prefix := fresh()
			s.fill(prefix, n)
			watch := samePrefix(prefix)(0)
			watch.Fragment, watch.PrevKv = true, true
			w := s.watchStream().create(1, 0, func(int) *pb.WatchCreateRequest { return watch })
			s.measure(n, func() { w.during(n, func() { must(s.Delete(s.ctx, prefix, v3.WithPrefix())) }) })
		}},
		resumed("watch/resume-at-once", []int{200, 2000}, false),
		resumed("watch/resume-clientv3", []int{200, 2000}, true),
	},
}}

// shortWatches opens and closes a stream for each watch, as clientv3 does if it has no other watch.
func shortWatches(s *side, _ int) {
	s.repeat(300, 1, func(i int) {
		ctx, cancel := context.WithCancel(s.ctx)
		channel := s.Watch(ctx, key("/short/", i), v3.WithCreatedNotify())
		expect((<-channel).Created, true)
		cancel()
		for range channel {
		}
	})
}
