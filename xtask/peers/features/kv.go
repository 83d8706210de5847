package main

import (
	"math/rand/v2"
	"slices"

	v3 "go.etcd.io/etcd/client/v3"
)

var rangeSizes = []int{10_000, 100_000}

// span selects the first keys that fill has put under /r/.
func span(keys int) v3.OpOption { return v3.WithRange(key("/r/", keys)) }

// ranges returns a row that reads spans of both sizes. The weight is roughly how many times cheaper that is than
// reading the values.
func ranges(name string, weight int, opts ...v3.OpOption) row {
	return row{name, "request", rangeSizes, func(s *side, keys int) {
		s.repeat(weight*100_000/keys, 1, func(int) { must(s.Get(s.ctx, "/r/", append(opts, span(keys))...)) })
	}}
}

// rangeCompare returns a row that puts a key if a field of every key in a span is above zero.
func rangeCompare(name string, field v3.Cmp) row {
	return row{name, "request", rangeSizes, func(s *side, keys int) {
		exist := v3.Compare(field.WithRange(key("/r/", keys)), ">", 0)
		s.repeat(100_000/keys, 1, func(int) {
			expect(must(s.Txn(s.ctx).If(exist).Then(v3.OpPut("/small", value)).Commit()).Succeeded, true)
		})
	}}
}

func txn(s *side, ops ...v3.Op) { must(s.Txn(s.ctx).Then(ops...).Commit()) }

func times[T any](n int, item func(i int) T) (items []T) {
	for i := range n {
		items = append(items, item(i))
	}
	return items
}

// The usual requests, which many groups repeat through other interfaces.
func gets(ops, clients int, opts ...v3.OpOption) func(*side, int) {
	return func(s *side, _ int) {
		must(s.Put(s.ctx, "/small", value))
		s.repeat(ops, clients, func(int) { expect(len(must(s.Get(s.ctx, "/small", opts...)).Kvs), 1) })
	}
}

func puts(ops, clients int, opts ...v3.OpOption) func(*side, int) {
	return func(s *side, _ int) {
		s.repeat(ops, clients, func(i int) { must(s.Put(s.ctx, key("/put/", i%100), value, opts...)) })
	}
}

func largeGets(s *side, _ int) {
	must(s.Put(s.ctx, "/large", megabyte))
	s.repeat(60, 1, func(int) { expect(len(must(s.Get(s.ctx, "/large")).Kvs), 1) })
}

func largePuts(s *side, _ int) {
	s.repeat(20, 1, func(int) { must(s.Put(s.ctx, "/large", megabyte)) })
}

var kvGroups = []group{{
	func(s *side) { s.cluster(1); s.fill("/r/", 100_000) },
	[]row{
		ranges("range/all", 1),
		ranges("range/sort-mod", 1, v3.WithSort(v3.SortByModRevision, v3.SortDescend)),
		ranges("range/sort-value", 1, v3.WithSort(v3.SortByValue, v3.SortAscend)),
		ranges("range/first-created", 1, v3.WithSort(v3.SortByCreateRevision, v3.SortAscend), v3.WithLimit(1)),
		ranges("range/last-key", 1, v3.WithSort(v3.SortByKey, v3.SortDescend), v3.WithLimit(1)),
		ranges("range/limit-500", 10, v3.WithLimit(500)),
		ranges("range/count-only", 10, v3.WithCountOnly()),
		ranges("range/keys-only", 2, v3.WithKeysOnly()),
		ranges("range/min-mod", 1, v3.WithMinModRev(990)),
		ranges("range/old-revision", 1, v3.WithRev(500)),
		ranges("range/count-old-revision", 10, v3.WithRev(500), v3.WithCountOnly()),
		{"range/stream", "request", rangeSizes, func(s *side, keys int) {
			s.repeat(100_000/keys, 1, func(int) {
				expect(len(must(v3.GetStreamToGetResponse(must(s.GetStream(s.ctx, "/r/", span(keys))))).Kvs), keys)
			})
		}},
		{"range/few", "request", []int{10, 100}, func(s *side, keys int) {
			s.repeat(500, 1, func(i int) { must(s.Get(s.ctx, key("/r/", i*100), span(i*100+keys))) })
		}},
		{"get/serializable", "request", nil, gets(1000, 1, v3.WithSerializable())},
		{"get/1MB", "request", nil, largeGets},
		{"get/new-connection", "connection", nil, newConnections},
		{"txn/128-gets", "request", nil, func(s *side, _ int) {
			s.repeat(100, 1, func(n int) {
				txn(s, times(128, func(i int) v3.Op { return v3.OpGet(key("/r/", n*128+i)) })...)
			})
		}},
		{"txn/128-compares", "request", nil, func(s *side, _ int) {
			s.repeat(100, 1, func(n int) {
				same := func(i int) v3.Cmp { return v3.Compare(v3.Value(key("/r/", n*128+i)), "!=", "") }
				expect(must(s.Txn(s.ctx).If(times(128, same)...).Commit()).Succeeded, true)
			})
		}},
		{"get/scattered", "request", nil, func(s *side, _ int) {
			s.repeat(3000, 16, func(int) { must(s.Get(s.ctx, key("/r/", rand.N(100_000)))) })
		}},
		rangeCompare("txn/range-compare-mod", v3.ModRevision("/r/")),
		rangeCompare("txn/range-compare-create", v3.CreateRevision("/r/")),
	},
}, {
	func(s *side) { s.cluster(1, "--max-txn-ops=2000") },
	[]row{
		{"put/prev-kv", "request", nil, puts(2000, 16, v3.WithPrevKV())},
		{"txn/puts", "put", []int{128, 1280}, func(s *side, size int) {
			ops := times(size, func(i int) v3.Op { return v3.OpPut(key("/t/", i), value) })
			s.measure(6400/size*size, func() { parallel(6400/size, 1, func(int) { txn(s, ops...) }) })
		}},
		{"txn/nested", "inner txn", []int{64, 640}, func(s *side, size int) {
			ops := times(size, func(i int) v3.Op {
				k := key("/t/", i)
				return v3.OpTxn([]v3.Cmp{v3.Compare(v3.Version(k), ">", 0)}, []v3.Op{v3.OpPut(k, value)}, []v3.Op{v3.OpGet(k)})
			})
			s.measure(3200/size*size, func() { parallel(3200/size, 1, func(int) { txn(s, ops...) }) })
		}},
		{"txn/deletes-and-puts", "operation", []int{128, 1280}, func(s *side, size int) {
			ops := slices.Concat(
				times(size/2, func(i int) v3.Op { return v3.OpDelete(key("/gone/", i), v3.WithPrefix()) }),
				times(size/2, func(i int) v3.Op { return v3.OpPut(key("/t/", i), value) }))
			s.measure(6400/size*size, func() { parallel(6400/size, 1, func(int) { txn(s, ops...) }) })
		}},
		{"get/old-version", "request", []int{2000, 20_000}, func(s *side, versions int) {
			k, first := fresh(), s.revision()+1
			parallel(versions, 200, func(int) { must(s.Put(s.ctx, k, "v")) })
			s.repeat(2000, 16, func(i int) { must(s.Get(s.ctx, k, v3.WithRev(first+int64(i*versions/2000)))) })
		}},
		{"delete/prev-kv", "key", []int{3000, 30_000}, func(s *side, keys int) {
			prefix := fresh()
			s.fill(prefix, keys)
			s.measure(keys, func() { expect(len(must(s.Delete(s.ctx, prefix, v3.WithPrefix(), v3.WithPrevKV())).PrevKvs), keys) })
		}},
		{"range/deleted-keys", "request", []int{3000, 30_000}, func(s *side, keys int) {
			prefix := fresh()
			s.fill(prefix, keys)
			must(s.Delete(s.ctx, prefix, v3.WithPrefix()))
			s.repeat(100, 1, func(int) { must(s.Get(s.ctx, prefix, v3.WithPrefix(), v3.WithLimit(1))) })
		}},
		{"put/1MB", "request", nil, largePuts},
	},
}}

func newConnections(s *side, _ int) {
	s.repeat(100, 1, func(int) {
		client := s.connect("")
		defer client.Close()
		must(client.Get(s.ctx, "/small"))
	})
}
