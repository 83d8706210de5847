package main

import (
	"time"

	v3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

func (s *side) grant(n int, ttl int64) []v3.LeaseID {
	ids := make([]v3.LeaseID, n)
	parallel(n, min(n, 100), func(i int) { ids[i] = must(s.Grant(s.ctx, ttl)).ID })
	return ids
}

func (s *side) revoke(ids []v3.LeaseID) {
	parallel(len(ids), 100, func(i int) { must(s.Revoke(s.ctx, ids[i])) })
}

func keepAlives(s *side, _ int) {
	id := s.grant(1, 3600)[0]
	s.repeat(500, 1, func(int) { must(s.KeepAliveOnce(s.ctx, id)) })
}

// contended returns a row in which clients, each with a lease of its own, take turns about 400 times in all.
func contended(name string, turn func(s *side, name string, session *concurrency.Session)) row {
	return row{name, "turn", []int{10, 100}, func(s *side, clients int) {
		name, ids := fresh(), s.grant(clients, 3600)
		sessions := times(clients, func(i int) *concurrency.Session {
			return must(concurrency.NewSession(s.Client, concurrency.WithLease(ids[i])))
		})
		s.measure(400/clients*clients, func() {
			parallel(clients, clients, func(i int) {
				for range 400 / clients {
					turn(s, name, sessions[i])
				}
			})
		})
		for _, session := range sessions {
			check(session.Close())
		}
	}}
}

var leaseSizes = []int{1000, 10_000}

var leaseGroups = []group{{
	oneMember,
	[]row{
		contended("lock/clientv3", func(s *side, name string, session *concurrency.Session) {
			mutex := concurrency.NewMutex(session, name)
			check(mutex.Lock(s.ctx))
			check(mutex.Unlock(s.ctx))
		}),
		contended("lock/service", func(s *side, name string, session *concurrency.Session) {
			service := v3lockpb.NewLockClient(s.ActiveConnection())
			held := must(service.Lock(s.ctx, &v3lockpb.LockRequest{Name: []byte(name), Lease: int64(session.Lease())}))
			must(service.Unlock(s.ctx, &v3lockpb.UnlockRequest{Key: held.Key}))
		}),
		contended("election/service", func(s *side, name string, session *concurrency.Session) {
			service := v3electionpb.NewElectionClient(s.ActiveConnection())
			won := must(service.Campaign(s.ctx, &v3electionpb.CampaignRequest{Name: []byte(name), Lease: int64(session.Lease())}))
			must(service.Resign(s.ctx, &v3electionpb.ResignRequest{Leader: won.Leader}))
		}),
		{"lease/grant-and-revoke", "lease", []int{300, 3000}, func(s *side, n int) {
			s.measure(n, func() { s.revoke(s.grant(n, 3600)) })
		}},
		{"lease/keep-alive-once", "request", nil, keepAlives},
		{"lease/revoke-keys", "key", leaseSizes, func(s *side, keys int) {
			ids := s.grant(10_000/keys, 3600)
			for _, id := range ids {
				s.fill(fresh(), keys, v3.WithLease(id))
			}
			s.measure(len(ids)*keys, func() { s.revoke(ids) })
		}},
		{"lease/ttl-keys", "request", leaseSizes, func(s *side, keys int) {
			ids := s.grant(1, 3600)
			defer s.revoke(ids)
			s.fill(fresh(), keys, v3.WithLease(ids[0]))
			s.repeat(300_000/keys, 1, func(int) { expect(len(must(s.TimeToLive(s.ctx, ids[0], v3.WithAttachedKeys())).Keys), keys) })
		}},
		{"lease/keys-only", "request", leaseSizes, func(s *side, keys int) {
			prefix, ids := fresh(), s.grant(1, 3600)
			defer s.revoke(ids)
			s.fill(prefix, keys, v3.WithLease(ids[0]))
			s.repeat(50_000/keys, 1, func(int) { must(s.Get(s.ctx, prefix, v3.WithPrefix(), v3.WithKeysOnly())) })
		}},
		{"lease/list", "request", leaseSizes, func(s *side, n int) {
			defer s.revoke(s.grant(n, 3600))
			s.repeat(200_000/n, 1, func(int) { must(s.Leases(s.ctx)) })
		}},
		{"lease/grant-put-expire", "lease", []int{200, 2000}, func(s *side, n int) {
			prefix := fresh()
			w := s.watchStream().create(1, 0, samePrefix(prefix))
			s.measure(n, func() {
				parallel(n, 50, func(i int) { must(s.Put(s.ctx, key(prefix, i), "", v3.WithLease(must(s.Grant(s.ctx, 3)).ID))) })
				w.exchange(0, 2*n, nil)
			})
		}},
	},
}, {
	func(s *side) {
		s.cluster(3)
		if status := must(s.Status(s.ctx, s.url)); status.Leader == status.Header.MemberId {
			s.use(s.urls[1])
		}
	},
	[]row{
		{"cluster/follower-get", "request", nil, gets(500, 1)},
		{"cluster/follower-put", "request", nil, puts(300, 1)},
		{"cluster/follower-put-1MB", "request", nil, largePuts},
		{"cluster/follower-keep-alive", "request", nil, keepAlives},
		{"cluster/idle-watches-leases", "second", nil, func(s *side, _ int) {
			defer s.revoke(s.grant(5000, 3600))
			s.watchStream().create(10_000, 0, distinctKeys(fresh()))
			idle(s, 0)
		}},
	},
}}

// idle lasts two seconds, including the pause at the end of every measurement.
func idle(s *side, _ int) { s.measure(2, func() { time.Sleep(2*time.Second - settle) }) }
